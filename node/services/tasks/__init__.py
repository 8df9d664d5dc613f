"""Tasks: create, list, read, change and export them. A folder imports only those before it.

    storage    finds a task, and reads and writes it on a replica
    hosts      decides where a task can run
    cleanup    removes what deleted and expired tasks have left
    queries    lists tasks, and shows, awaits, exports or compares one
    batches    reports on batches of tasks
    create     submits, renames and imports tasks
    control    pauses, runs, retries, edits and deletes them
    previews   says what a submit or an edit would do
    service    joins these parts

Any node takes any request. A route sends a call through `storage.replicas`, and the call's handler, usually in the same
file, answers it on a replica from `storage.store`.
"""

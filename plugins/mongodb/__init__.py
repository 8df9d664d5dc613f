"""MongoDB as source and sink.

    system       describes its URLs to commands, connections and the web page
    connection   the options that all MongoDB plugins share; connects, and explains errors
    pool         lets the sinks of a process share their clients
    values       BSON values as JSON values
    types        maps BSON values to typed values, and back
    queries      the filters that cut a collection into shards and select documents
    source       reads a collection by ranges of `_id`
    incremental  fixes the upper bound of an incremental run
    snapshot     reads all collections of a full run at one cluster time
    secondaries  keeps the reads of a source in order, although members of a replica set lag
    changes      follows the change stream of a database, and loads its collections
    events       turns its events into changes with the values of their time
    mixed_ids    finds documents that would share one row of a mirror
    server       checks that a server and its collections can be followed
    sink         writes documents and the shard's position
    group_commit stores the first runs of many small tasks together
    receipts     the state of the tasks of a bulk submit, in one document
    upserts      writes documents by key, and keeps the fields that the task has never written
    indexes      finds an index of any name that serves, or creates one
    runs         shuts out late runs, and finds the documents that a full run has not seen
    validation   fits records to the validator of the user's collection
    mirror       writes the changes of several tables, as a mirror or a history
    staging      holds the records of a run until it is published
    bookmarks    stores the cursors of a command, and completes the run that has moved them
    scopes       a collection that the scopes of a task share
    scope_list   stores the list of these scopes, and erases one
    copies       reads a collection back, and repairs some of its documents
    newest_rows  remembers the newest documents, to notice that a collection was restored
    verify       reports which runs and records the database still has

May import `plugins.shared`, and `plugins.changes`. The driver is imported when a plugin connects,
because it takes 150 ms and 6 MB.
"""

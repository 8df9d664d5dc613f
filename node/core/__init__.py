"""One node's decisions as pure code: events and the time go in, effects come out.

The runtime passes events to `machine.Core` and carries out the effects that it returns: write to the log, send a
message, run a job. Nothing here waits, reads a clock, touches a disk or draws random numbers of its own. So the
simulator (`tests/sim`) runs the production code under a virtual clock.

- `machine`: one node's core; ties the parts below to replication
- `protocol/`: the data that nodes exchange, and the effects
- `scheduling/`: plans runs, leases their shards to nodes, records the results
- `starts/`: decides whether a table continues, reloads, starts over or is refused
- `forecast/`: predicts the next run of a task, and finds unusual runs
- `quorum/`: leases that need a majority of a slot's replicas
- `departure`: what a stopping node waits for before it exits
- `user_facts`: turns submits and other user requests into facts
- `name_conflicts`: leaves one task running if several regions have accepted the same name
- `lost_commands`: finds the commands that have lost against concurrent ones
- `task_view`: a task as the API shows it: state, reason, runs, shards, coverage, errors
- `stream_view`: the streams of a task, each with its settings and its last run
- `status_view`: one word for how a task or a stream is doing
- `plan_view`: a stream as it is planned, before its run begins
- `shard_view`: the shards of one run, as sums and page by page
- `change_view`: the tables and the lag of a task that captures changes
- `failed_targets`: the targets of one result that have become dead letters
- `outage_view`: what a backlog waits for, since when, and the remedy
- `conflict_view`: warnings about concurrent edits, and about tasks that share a name
- `history`: a task with all its facts, on its way from a backup or another mesh
- `counts`: the states of bulk tasks, and the end of a submission
- `task_rows`: what lists and counts need to know about the tasks of a submission
- `letter_causes`: groups dead letters by their cause
- `task_batches`: merges the counts of a task batch from all nodes, and decides whether it is finished

May import `gossip`, `sharding`, `state`, `plugins`, `collect_node.schema` and `node.spec`.
"""

"""Tasks: create, list, read, change and export them.

service.py       joins these parts
submit.py        creates tasks
bulk_routes.py   creates many tasks from one request
bulk_sinks.py    advises against many tasks for a sink that shares no commits
group_commit.py  stores single submits that arrive together as one submission
home_region.py   chooses the region of a new task
roots.py         finds the folders that a task uses
local_paths.py   finds the hosts of these folders, and decides whether an edit moves them
path_index.py    knows which tasks on this node name a path
home_node.py     chooses the host of a new task, and warns of a path that is on two hosts
addresses.py     warns of a host that no node may reach
node_dependents.py  lists the tasks that cannot run without a node
code_usage.py    finds the code that tasks still name
preview.py       says what a submit would do, and reads the first records of a task
candidates.py    finds the submissions that a list must read
listing.py       lists tasks, and groups failed ones by cause
read.py          reads one task, and explains why it does not progress
waiting.py       answers when a run has ended
batches.py       reports the progress of batches, and answers when one has ended
batch_retention.py  keeps the ended tasks of a batch until the batch has ended
paused_batches.py  warns a submit that its batch is paused
backlog_age.py   measures for how long the oldest waiting task has been due
report.py        says where the time of a run went
streams.py       describes the streams of one task, and lists those of all tasks
targets.py       lists the targets of a task, and erases one
timeline.py      lists what has happened to a task
log_reads.py     adds the log lines of all nodes to that
log_expiry.py    removes the logs of deleted tasks and pruned runs
staged_runs.py   finds the runs that may have left unpublished rows in a sink
staging_cleanup.py  removes these rows when their task is deleted or expires
editing.py       says what a new spec would do
losses.py        decides what a change would destroy
backfill.py      finds the gaps between the ranges of a task
task_text.py     converts a task between JSON and TOML
site_summaries.py  adds the state of its sites to such a task
assigned.py      at a site: creates and changes the tasks that the main mesh has assigned
diffs.py         starts a comparison of source and sink, and reads its result
companions.py    keeps the hidden tasks that run these comparisons
dependencies.py  reads the tasks that `after` names, and refuses cycles
export.py        streams the published rows
transfer.py      exports and imports tasks with their runs, for a move or a restore
takeover.py      lets a new task continue a `collect copy`
inheritance.py   gives a renamed task the cursors of its predecessor
dead_letters.py  stores the dead letters of a shard
replicas.py      finds a task, and chooses the replica that answers
store.py         reads and writes tasks on a replica

What a user can ask of a task that exists:

control_states.py      pause, resume, cancel or delete it
control_runs.py        run, refresh, reload, backfill or retry it
control_cancel_run.py  cancel one run
control_edits.py       change its spec
control_cursors.py     move or forget its cursor
control_letters.py     replay or discard its dead letters
control_sites.py       do these at its sites
control_targets.py     do these for its targets; refuses what does not go together with them

These files turn an action into commands, and write nothing. The way of a request to them is:

control.py          the routes for one task
control_many.py     the routes for all tasks that match a filter
control_bulk.py     writes one command for all such tasks of a submission
control_tenants.py  pauses and resumes a tenant
control_options.py  the arguments of all actions
control_losses.py   asks what an action would destroy
control_changer.py  on a replica: checks the action, and writes its commands

Any node takes any request. A route sends a call through `replicas`, and the call's handler, usually in the same file,
answers it on a replica from `store`.
"""

"""Tasks: create, list, read, change and export them.

service.py       joins these parts
submit.py        creates tasks
bulk_routes.py   creates many tasks from one request
group_commit.py  stores single submits that arrive together as one submission
home_region.py   chooses the region of a new task
roots.py         finds the folders that a task uses
local_paths.py   finds the hosts of these folders, and decides whether an edit moves them
path_index.py    knows which tasks on this node name a path
home_node.py     chooses the host of a new task, and warns of a path that is on two hosts
node_dependents.py  lists the tasks that cannot run without a node
code_usage.py    finds the code that tasks still name
preview.py       says what a submit would do, and reads the first records of a task
listing.py       lists tasks, and groups failed ones by cause
read.py          reads one task, and explains why it does not progress
waiting.py       answers when a run has ended
report.py        says where the time of a run went
streams.py       describes the streams of one task, and lists those of all tasks
targets.py       lists the targets of a task, and erases one
target_commands.py  refuses the actions that do not go together with targets
timeline.py      lists what has happened to a task
log_reads.py     adds the log lines of all nodes to that
log_expiry.py    removes the logs of deleted tasks and pruned runs
control.py       changes tasks
control_options.py  the arguments of these changes
cancelling.py    cancels one run of a task
editing.py       says what a new spec would do
losses.py        decides what a change would destroy
backfill.py      finds the gaps between the ranges of a task
task_text.py     converts a task between JSON and TOML
site_commands.py turns actions on a task with `sites` into commands for them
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
letter_causes.py groups dead letters by their cause
replicas.py      finds a task, and chooses the replica that answers
store.py         reads and writes tasks on a replica

Any node takes any request. A route sends a call through `replicas`, and the call's handler, in the same file, answers
it on a replica from `store`.
"""

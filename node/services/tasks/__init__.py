"""Tasks: create, list, read, change and export them.

routes.py        /v1/tasks
bulk_routes.py   /v1/tasks/batch
router.py        chooses the replica that answers
group_commit.py  stores single submits that arrive together as one batch
home_region.py   chooses the region of a new task
roots.py         finds the folders that a task uses
plan.py          says what a submit would do
trial.py         has a worker read the first records of a task
submit.py        creates tasks on a replica
control.py       changes them there
cursors.py       checks a cursor that a user sets
write.py         waits until enough disks have a change
read.py          reads tasks on a replica
order.py         sorts a list
timeline.py      lists what has happened to a task
failures.py      groups failed tasks by cause
export.py        streams the published rows
histories.py     exports and imports tasks with their runs, for a move or a restore
metrics.py       the numbers for Prometheus

A submit goes from `routes` through `router` to `submit`, which answers from the facts that it has just written.
"""

"""Creates tasks.

submit        creates tasks
bulk_routes   creates many tasks from one request
bulk_sinks    advises against many tasks for a sink that shares no commits
group_commit  stores single submits that arrive together as one submission
delays        turns the `delay` of a submit into a start time
dependencies  reads the tasks that `after` names, and refuses cycles
losses        decides what a change would destroy
repeated_days finds the days that a request would append again
default_mode  chooses the mode of a task that reads a log of messages and states none
takeover      lets a new task continue a `collect copy`
inheritance   gives a renamed task the cursors of its predecessor
transfer      exports and imports tasks with their runs, for a move or a restore
"""

"""The rules that are checked before a run and before its publication, one in each file.

`checklist` lists them, and `subjects` defines their arguments. Two rules are not in its lists, because they do more
than judge a run: `shared_names` reads samples to bind the names of a task, also for a preview, and
`pipeline.sink_check` runs whenever a sink is opened, and stores the task's identity there.

Within `node.execution`, it may import `host` and `pipeline`.
"""

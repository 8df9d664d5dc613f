"""The jobs that compare the source of a task with its sinks, and repair the rows that differ. They import pyarrow.

    job            plans a comparison, and runs its shards
    subject        the state of the compared task
    sides          reads both sides of a stream
    recheck        finds out which differences last, and repairs them
    repair_risk    decides whether a repair could destroy data
    unknown_zone   refuses to guess the time zone of a table that no copy has written
    target_rows    compares one target of a task
    site_rows      represents the task and the source of a site, in the main mesh
    source_server  reads that source, at the site

On a mesh, a comparison is a task of its own: see `node.spec.diff_tasks`. `node.services.tasks.queries.diffs` submits
it, and `node.commands.diff` runs it without a node. `node.job_catalog` lists the handlers of its jobs. The rows
themselves are compared by `node.execution.row_comparison`.
"""

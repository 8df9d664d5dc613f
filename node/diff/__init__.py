"""Compares a source with its copy, and repairs the rows that differ.

    jobs/      the jobs that read both sides of a task, and compare them
    addresses  compares the two ends of a `collect copy`, without a node

On a mesh, a comparison is a task of its own: see `node.spec.diff_tasks`. `node.services.tasks.queries.diffs` submits
it, and `node.cli.diff` is the command. `node.job_catalog` lists the handlers of its jobs. The rows themselves are
compared by `node.row_comparison`.
"""

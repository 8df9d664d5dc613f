"""Compares a source with its copy, and repairs the rows that differ.

    rows/      compares two streams of rows in bounded memory. It knows no job, and `on_delete` uses it too
    jobs/      the jobs that read both sides of a task, and compare them
    addresses  compares the two ends of a `collect copy`, without a node

On a mesh, a comparison is a task of its own: see `node.spec.companions`. `node.services.tasks.queries.diffs` submits
it, and `node.cli.diff` is the command. The engine reaches `jobs/` through `EXTENSIONS`; see `node.extensions`.
"""

EXTENSIONS = {"diff:job": "node.diff.jobs.job:DiffJob"}

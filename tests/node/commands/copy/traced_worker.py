"""Lets a worker process note each pipeline that it runs, because no output of a task says whether it had one."""

import os
from pathlib import Path

from node.execution.pipeline.pipeline import Pipeline
from plugins.catalog.registry import Registry

TRACE_VARIABLE = "TEST_PIPELINE_TRACE"
"""Names the file that gets a line for each pipeline."""


def build_registry():
    """Only a worker may call this, as its `worker_registry`: the patch is never undone."""
    run = Pipeline.run

    def run_traced(pipeline):
        with Path(os.environ[TRACE_VARIABLE]).open("a") as trace:
            trace.write("pipeline\n")
        return run(pipeline)

    Pipeline.run = run_traced
    return Registry.from_entry_points()

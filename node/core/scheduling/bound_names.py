"""Computes what the runs of a task have learned about the names in its source, and what the user has accepted.

Failed runs and earlier generations count too. Otherwise a full refresh would let a new column pass unasked.
"""

from node.core.scheduling.task import LiveTask
from state import merge
from state.entries import RunFacts, TaskFacts
from state.facts import FIRST_RUN, BoundNames, Fields, merge_fields, subtract_fields


def merge_run_names(run: RunFacts) -> BoundNames:
    """Return the names of the tables and columns that the plan and the shards of one run have found."""
    plan = merge.pick_plan(run)
    fact = merge.pick_run_fact(run.facts)
    names = BoundNames().add(plan.names if plan else None).add(merge.sum_totals(run).names)
    return names.add(fact.totals.names if fact else None)


def merge_task_names(task: TaskFacts, *, without: str = "") -> BoundNames:
    """Merge the table and column names of all runs of a task, except the run `without` and its retries.

    The tables that are held back (kept from the sinks) are taken from the last run only. A table that an earlier run
    held back may have been dropped since, and another one may get its name.
    """
    pruned = BoundNames()
    for summary in task.summaries:
        pruned = _add_later_names(pruned, summary.names)
    return merge.fold_runs(task, _add_run_names, pruned, without=without)


def _add_run_names(merged: BoundNames, _name: str, run: RunFacts) -> BoundNames:
    return _add_later_names(merged, merge_run_names(run))


def _add_later_names(merged: BoundNames, names: BoundNames | None) -> BoundNames:
    held_columns = {stream: columns for stream, columns in merged.held_back.items() if columns}
    return BoundNames(merged.columns, merged.bound, held_columns).add(names)


def collect_bound_names(task: LiveTask, *, without: str = "") -> BoundNames:
    """Return the tables and columns that a task's runs have found, for `Job.names`.

    The shards of the run `without` are ignored, so that all its shards get the same names and decide alike.
    """
    names = merge_task_names(task.facts, without=without)
    if without != FIRST_RUN and (first := task.submission.merge_findings(task.id.task_index).names):
        names = first.add(names)
    if task.run is not None and not without:
        names = names.add(task.run.shards.sum_totals().names)
    # The plans of the ignored run and of the open run count in any case.
    for name in {without, task.run.name if task.run else ""} & task.facts.runs.keys():
        plan = merge.pick_plan(task.facts.runs[name])
        if plan and plan.names:
            names = names.add(plan.names)

    columns = names.columns
    for request in task.desired.requests:
        columns = merge_fields(columns, request.accepted)
    return BoundNames(columns, names.bound, subtract_fields(names.held_back, columns))


def describe_held_names(held: Fields) -> list[str]:
    """Name what is held back from the sinks: `orders` for a whole table, and `orders.note` for a column."""
    names = [stream for stream, columns in held.items() if not columns]
    return names + [f"{stream}.{name}" if stream else name for stream, columns in held.items() for name in columns]

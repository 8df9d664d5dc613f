"""Finds the tasks whose last run got a warning from version 3.5.0 where this version stops, or ends as "partial".

A run keeps only the text of such a warning, so this module matches that text. It uses nothing but the list of tasks,
so it also works on a mesh that has not been upgraded yet.

It also finds the tasks that still have the defaults of that version.
"""

import re
from collections.abc import Iterable, Iterator

import msgspec

from collect_node import AsyncClient
from collect_node._plugin import outcomes
from collect_node._plugin.notices import Notice
from collect_node.plugin import Permanent
from collect_node.schema.cluster import Diagnosis
from collect_node.schema.spec import PLAIN_DEFAULTS, Expectations, TaskSpec
from collect_node.schema.tasks import Task
from node.spec import streams
from node.spec.defaults import choose_defaults
from plugins.catalog.registry import Registry
from state.facts import StreamPlan

CHECK = "upgrade"
_REPEATED_TABLE = "each run appends all its rows again"
_WARNINGS = {
    outcomes.NESTED_PAGES: "rows may be missing: records selects nested lists",
    outcomes.ERROR_PAGE: "rows may be missing: the response has none",
    outcomes.INCOMPLETE_ANSWER: "answer lacks rows|rows may be missing: the API has truncated",
    outcomes.MISSING_PAGES: "rows may be missing: |the pages ended after",
    outcomes.SHIFTED_PERIOD: "is sent in UTC, but the API has answered",
    outcomes.FUTURE_CURSOR: "lies ahead of the API's clock|in the future in .* which becomes the cursor",
    outcomes.CRAWL_LIMIT: "a list was not followed further after",
    outcomes.INCOMPLETE_PAGE: r"pages (such as \S+ )?may be incomplete|cannot visit a route after a #, and starts",
    outcomes.ERROR_DOWNLOAD: r"downloads such as \S+ are web pages",
    outcomes.UNMATCHED_SELECTOR: (
        r"finds nothing in (any page|[\d,]+ pages?)|no row has a value for|follow = \['/.* matches no new link"
    ),
    outcomes.REPEATED_ITEMS: "the last crawl is no longer known",
    outcomes.REPEATED_FILE: "has rows that equal those of a replaced|files that were collected have been replaced",
    outcomes.PARTIAL_FILE: "its beginning as a row; remove",
    outcomes.UNCLEAR_LAYOUT: "the table seems to begin in line|the header seems to be in|tables, which are read as one",
    outcomes.UNCOMPUTED_FORMULAS: "formulas? without a stored result",
    outcomes.NEWER_METADATA: r"which was read, but \S+ is newer",
    outcomes.LOST_VALUES: "had values in .* were lost with",
    outcomes.FOREIGN_ROWS: "deletes up to .* may not have been from this task",
    outcomes.KEY_COLLISION: (
        "items were left out that have the same url as|if both pass the filter|several rows have the same"
        "|is not unique in the source|the key column .* was widened"
    ),
    outcomes.EDITED_ROW: "the copy has no key, so a row that is edited",
    outcomes.LOST_DEFINITIONS: "was created again with new columns",
    outcomes.BYPASSED_VIEWS: "do not reach the materialized view",
    outcomes.LOST_DIGITS: "times are read to the microsecond",
    outcomes.REPEATED_RUN: "rows are stored twice, because the function|has ended early, so the messages",
    outcomes.RESTORED_SOURCE: "the source went back.*: it(s highest value is| has got new rows) below the cursor",
    outcomes.LOST_MESSAGES: (
        r"expired before they were read|was created anew (\(its id|during)|went back to offset"
        r"|a partition of \S+ went back|trimmed past the last entry|entries up to the id \d{1,12}-"
    ),
    outcomes.LOST_ROWS: "unless the task loads it again by itself",
    outcomes.INCOMPLETE_FOLDER: "has written this folder was incomplete",
    outcomes.UNREADABLE_TABLES: "tables left out: .*may not read the schema",
    outcomes.RETURNED_ROWS: "source again has rows that on_delete",
    outcomes.UNAPPLIED_DELETES: (
        "on_delete was not applied|finds no deleted rows|despite on_delete(?!.*restore has brought)"
        "|to which other rows refer|transforms now drop keeps its earlier|refuses to delete a row"
        "|has rows from elsewhere, so it keeps|that this source lacks: on_delete|not reported as deleted"
    ),
    outcomes.STALE_ROWS: "rows of a run that never finished|an upsert into MongoDB does not remove",
    outcomes.CHANGED_BY_TRIGGER: "differs from its source in .* because of|may skip new rows|so the copy may differ",
    outcomes.UNCHECKED_DOWNLOAD: "were kept, but may be out of date(?!.* answers (404|410))",
    outcomes.UNCOMMITTED_CHANGES: "the last changes (cannot be committed|are not in the tables yet)",
}
"""A doubt or a gap -> the pattern of the warnings that it has replaced. The first match counts."""

_RISKS = {
    "overlap": "skips the periods that are due during a slow run",
    "catch_up": "makes up only the last period of an outage",
    "on_partition": "can deliver rows from both sides of a network partition",
}


async def fetch_affected_tasks(client: AsyncClient) -> list[Diagnosis]:
    """Examine the tasks that are likely to run again: those with a name, and those that wait for their next run."""
    tasks = {task.id: task async for task in client.iter_tasks(name="*")}
    tasks |= {task.id: task async for task in client.iter_tasks(state=["scheduled"])}

    registry = Registry.from_entry_points()
    diagnoses: list[Diagnosis] = []
    for task in tasks.values():
        # Only a single task comes with its streams.
        whole = await client.get_task(task.id) if task.mode == "incremental" and task.run else task
        diagnoses += [*diagnose_task(whole), *diagnose_defaults(task, registry)]
    return diagnoses


def diagnose_task(task: Task) -> Iterator[Diagnosis]:
    label = f"task {task.name or task.id}"
    for stream in task.streams:
        if _REPEATED_TABLE in stream.warnings and _refuses_repeated_table(task, stream.name):
            yield Diagnosis(
                check=CHECK,
                state="warning",
                what=f"{label} stops at the table {stream.name}, of which {_REPEATED_TABLE}",
                remedy='give that table a cursor, or set mode = "append" for it in [streams]',
            )

    if task.run is None or task.run.error:  # such a run has told the user already
        return
    rules = outcomes.NoticeRules(msgspec.convert(task.spec.get("expect", {}), Expectations).dismissed)
    for notice, warning in _match_warnings(task.run.warnings).items():
        if not rules.accepts(notice):
            outcome = "stop" if notice.effect == "doubt" else "end as partial"
            yield Diagnosis(
                check=CHECK,
                state="warning",
                what=f"{label} may {outcome} from now on, because its last run has warned: {warning}",
                remedy=f"remove the cause. To accept it, {rules.suggest_dismissal(notice.kind)}",
            )


def _refuses_repeated_table(task: Task, name: str) -> bool:
    """Check whether this version stops at the table. Version 3.5.0 has warned even if the user has stated a mode."""
    spec = msgspec.convert(task.spec, TaskSpec)
    if streams.merge_stream_rules(spec, name).mode:
        return False
    try:
        streams.refuse_repeated_rows(spec, StreamPlan(name=name, warnings=[streams.REPEATED_ROWS]))
    except Permanent:
        return True
    return False


def diagnose_defaults(task: Task, registry: Registry) -> Iterator[Diagnosis]:
    """Report a task that would get safer defaults if it were applied again."""
    spec = msgspec.convert(task.spec, TaskSpec)
    chosen = choose_defaults(spec, registry)
    keys = [key for key in PLAIN_DEFAULTS if getattr(chosen, key) and not getattr(spec.defaults, key)]
    if keys:
        risks = " and ".join(_RISKS[key] for key in keys)
        stated = " and ".join(f'{key} = "{PLAIN_DEFAULTS[key]}"' for key in keys)
        yield Diagnosis(
            check=CHECK,
            state="warning",
            what=f"task {task.name or task.id} still has the defaults of version 3.5.0, so it {risks}",
            remedy=f"run `collect task apply FILE` when all nodes are upgraded. To keep it so, first add {stated}",
        )


def _match_warnings(warnings: Iterable[str]) -> dict[Notice, str]:
    matches: dict[Notice, str] = {}
    for warning in warnings:
        if notice := next((notice for notice, pattern in _WARNINGS.items() if re.search(pattern, warning)), None):
            matches.setdefault(notice, warning)
    return matches

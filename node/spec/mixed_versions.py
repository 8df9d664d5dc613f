"""Keeps new tasks from relying on what version 3.1.0 accepts too, but runs differently.

The tasks and task files of that version must keep working during an upgrade. So a task that already has such a feature
only gets a warning. The same holds for a single run without a name, because a script may submit its file every night.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from collect_node.plugin import Source
from collect_node.schema.spec import TaskSpec
from node.spec.effective import deletes_rows
from node.spec.problems import SpecProblems
from node.spec.tenant_grants import UPSTREAM
from plugins.capabilities import ListsKeys
from plugins.registry import Registry
from plugins.traits import get_traits

_PAGE_COUNTER = re.compile(r"\{(page|offset)\b")


class Difference(NamedTuple):
    """A feature with the `effect` that it has on older nodes, and an `alternative` that all nodes run alike."""

    pointer: str
    effect: str
    alternative: str


UNSTATED_PAGING = Difference(
    "/source",
    "older nodes may read only the first page of a request that does not state its paging",
    'state it with `next`, {page} or {offset}; next = "" reads a single page',
)
INCREMENTAL_DELETES = Difference(
    "/sink",
    "older nodes keep deleted rows despite `on_delete` in a run with a cursor",
    'use mode = "full"',
)


def check_differences(
    spec: TaskSpec, before: TaskSpec | None, outdated_nodes: Sequence[str], registry: Registry
) -> list[str]:
    """Return the warnings for a valid task in a mesh with older nodes. `before`: its spec so far; None if it is new.

    Raises InvalidSpec if it introduces a feature that these nodes run differently.
    """
    is_single_run = before is None and spec.name is None and spec.schedule is None
    known = list_differences(before, registry) if before else []
    upgrade = f"upgrade {', '.join(sorted(outdated_nodes))}"

    problems = SpecProblems()
    for difference in list_differences(spec, registry):
        if is_single_run or difference in known:
            problems.hints.append(f"{difference.effect}; {upgrade}")
        else:
            problems.add(difference.pointer, difference.effect, remedy=f"{upgrade}, or {difference.alternative}")
    problems.raise_if_invalid()
    return problems.hints


def list_differences(spec: TaskSpec, registry: Registry) -> list[Difference]:
    is_read_at_site = spec.sites is not None or spec.tenant == UPSTREAM  # no other node of the mesh reads its source
    if spec.has_only_steps or is_read_at_site:
        return []

    differences = []
    if get_traits(spec.source).is_api and not _states_paging(spec):
        differences.append(UNSTATED_PAGING)
    if _finds_deletes_by_key(spec, registry):
        differences.append(INCREMENTAL_DELETES)
    return differences


def _states_paging(spec: TaskSpec) -> bool:
    """Check the request of the source, and those of its parents."""
    own = dict(spec.source)
    parent = own.pop("parent", None) or []
    requests = [own, *parent] if isinstance(parent, list) else [own, parent]
    return all("next" in request or _PAGE_COUNTER.search(str(request)) for request in requests)


def _finds_deletes_by_key(spec: TaskSpec, registry: Registry) -> bool:
    """Check for `on_delete` with a cursor. If the keys of the source cannot be listed, both versions keep the rows."""
    source = registry.find_source(spec.source["plugin"]) or Source
    lists_keys = issubclass(source, ListsKeys) and not (source.captures_changes or spec.source.get("query"))
    return spec.mode == "incremental" and lists_keys and any(map(deletes_rows, spec.sink))

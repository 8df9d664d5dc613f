"""The arguments and the results of the jobs in `requests`."""

from collections import Counter
from collections.abc import Iterable
from typing import ClassVar

import msgspec

from collect_node.schema.targets import TargetItem, TargetPage, rank_target
from node.core.protocol.jobs import JobKind
from node.execution.host.job_calls import JobCall

MAX_PAGE_BYTES = 700 << 10
"""A page travels in one message, and the cursor of a Python function may have 64 KiB."""


class ListTargetsJob(JobCall[TargetPage], kw_only=True):
    """A page of the targets that are in this `state`, and whose id contains `search`.

    It fails with the code "target" if a run would not find one of the `required` ids.
    """

    kind: ClassVar[str] = JobKind.LIST_TARGETS

    search: str = ""
    state: str | None = None
    sort: str = "id"
    start: int = 0
    limit: int
    required: list[str] = []

    def build_page(self, targets: Iterable[TargetItem]) -> TargetPage:
        matches = [target for target in targets if self.search.lower() in target.id.lower()]
        wanted = [target for target in matches if self.state in (None, target.state)]
        wanted.sort(key=rank_target if self.sort == "state" else lambda target: target.id)

        items = wanted[self.start : self.start + self.limit]
        while len(items) > 1 and len(msgspec.json.encode(items)) > MAX_PAGE_BYTES:
            items = items[: len(items) // 2]
        end = self.start + len(items)
        states = Counter[str](target.state for target in matches)
        return TargetPage(items=items, next=str(end) if len(wanted) > end else None, states=dict(states))


class ErasedTarget(msgspec.Struct):
    """The result of erasing a target. `rows`: by table or folder. `is_listed`: the next run collects it again."""

    rows: dict[str, int]
    is_listed: bool
    problem: str = ""
    """Why its replication slot may still exist."""


class EraseTargetJob(JobCall[ErasedTarget]):
    """Delete the rows of a target. `plan`: only count."""

    kind: ClassVar[str] = JobKind.ERASE_TARGET

    target: str
    plan: bool

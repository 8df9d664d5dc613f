"""The arguments and the results of the jobs in `requests`."""

from typing import ClassVar

import msgspec

from collect_node.schema.targets import TargetPage
from node.execution.host.job_calls import JobCall


class ListTargetsJob(JobCall[TargetPage], kw_only=True):
    """A page of the targets that are in this `state`, and whose id contains `search`.

    It fails with the code "target" if a run would not find one of the `required` ids.
    """

    kind: ClassVar[str] = "list-targets"

    search: str = ""
    state: str | None = None
    sort: str = "id"
    start: int = 0
    limit: int
    required: list[str] = []


class ErasedTarget(msgspec.Struct):
    """The result of erasing a target. `rows`: by table or folder. `is_listed`: the next run collects it again."""

    rows: dict[str, int]
    is_listed: bool
    problem: str = ""
    """Why its replication slot may still exist."""


class EraseTargetJob(JobCall[ErasedTarget]):
    """Delete the rows of a target. `plan`: only count."""

    kind: ClassVar[str] = "erase-target"

    target: str
    plan: bool

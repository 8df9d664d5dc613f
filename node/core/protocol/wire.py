"""The form in which reports travel between nodes: one array with the fields of all states.

An array is read by position, and nodes of the previous version share the mesh. So a field is never moved or removed,
and a new one goes to the end, with a default. `node.core.protocol.jobs` says what the fields mean.

Only messages and calls between nodes hold these forms. The sender packs, and the receiver unpacks at once. A node and
its workers run the same program, so they exchange the types of `jobs` as they are.
"""

from typing import Any, Literal, get_args

import msgspec
from msgspec.structs import asdict

from collect_node.plugin import ShardPlan, Since
from collect_node.plugin.data import Token
from collect_node.plugin.faults import Fault
from node.core.protocol.jobs import DeadLetter, JobCounts, JobKey, JobReport
from state.facts import StageTimes, StreamPlan, StreamProfile

ReportState = Literal["progress", "done", "planned", "failed", "stopped"]
_REPORT_TYPES: dict[ReportState, type[JobReport]] = {each.state: each for each in get_args(JobReport)}


class WireReport(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A `JobReport`. The fields of other states have their defaults."""

    key: JobKey
    state: ReportState
    token: Token
    position: Any = None
    counts: JobCounts = msgspec.field(default_factory=JobCounts)
    initial_records: int | None = None
    max_cursor: Any = None
    plans: tuple[ShardPlan, ...] = ()
    since: Since | None = None
    letters: tuple[DeadLetter, ...] = ()
    error: str = ""
    code: str = ""
    retryable: bool = True
    after: float | None = None
    seconds: float = 0.0
    attempt: int = 1
    give_up_after: float | None = None
    reached: Any = None
    notes: dict[str, Any] = {}
    spent: StageTimes = ()
    streams: dict[str, StreamProfile] = {}
    lost_shards: tuple[str, ...] = ()
    sink_generation: int | None = None
    blamed: bool = False
    schema: Any = None
    stream_plans: tuple[StreamPlan, ...] = ()
    published: bool = False
    result: Any = None
    fault: Fault | None = None


def pack_report(report: JobReport) -> WireReport:
    return WireReport(state=report.state, **asdict(report))


def unpack_report(wire: WireReport) -> JobReport:
    report_type = _REPORT_TYPES[wire.state]
    fields = asdict(wire)
    return report_type(**{name: fields[name] for name in report_type.__struct_fields__})

"""Names the host in each error of a report. The steward does it, so it also covers a dead worker and an older node."""

from collections.abc import Callable

from msgspec.structs import replace

from collect_node.plugin.faults import Fault
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import JobReport


def find_remote_sink(fault: Fault, spec: TaskSpec, sink_nodes: tuple[str, ...]) -> int | None:
    """Return the index of the sink in which the error arose, if that sink runs on another node than its job."""
    if fault.side != "sink":
        return None
    for index, (sink, node) in enumerate(zip(spec.sink, sink_nodes, strict=False)):
        if node and fault.plugin in ("", sink["plugin"]):
            return index
    return None


def name_hosts(report: JobReport, find_host: Callable[[Fault], str]) -> JobReport:
    """Return the report with `Fault.host` set for its own error, and for those of its streams."""

    def name_host(fault: Fault) -> Fault:
        return fault if fault.host else replace(fault, host=find_host(fault))

    if report.state == "failed":
        return replace(report, fault=name_host(report.fault or Fault(code=report.code)))
    streams = (
        replace(stream, fault=name_host(stream.fault or Fault())) if stream.error else stream
        for stream in report.stream_plans
    )
    return replace(report, stream_plans=tuple(streams))

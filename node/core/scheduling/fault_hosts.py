"""What a report says about a host: on which one an error arose, and whether a job has worked there.

The steward fills in `Fault.host` where a report lacks it. So an error names its host even if the worker has died.
"""

from collections.abc import Callable

from msgspec.structs import replace

from collect_node._plugin.faults import Fault
from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.protocol.jobs import NO_SINK_NODE, FailedReport, JobReport, PlannedReport


def find_remote_sink(fault: Fault, spec: TaskSpec, sink_nodes: tuple[str, ...]) -> int | None:
    """Return the index of the sink in which the error arose, if that sink runs on another node than its job."""
    if fault.side != "sink":
        return None
    for index, (sink, node) in enumerate(zip(spec.sink, sink_nodes, strict=False)):
        if node not in ("", NO_SINK_NODE) and fault.plugin in ("", sink["plugin"]):
            return index
    return None


def find_failed_node(fault: Fault, spec: TaskSpec, node: NodeId, sink_nodes: tuple[str, ...]) -> NodeId:
    """Return the node on which an error arose: the node that ran the job, or the node that ran a remote sink."""
    sink = find_remote_sink(fault, spec, sink_nodes)
    return node if sink is None else NodeId(sink_nodes[sink])


def get_local_fault(report: JobReport) -> Fault | None:
    """Return the first fault of the job, or of a stream that it has planned, whose cause may lie with the host."""
    faults = [report.fault]
    if report.state == "planned":
        faults += [stream.fault for stream in report.stream_plans]
    return next((fault for fault in faults if fault and fault.may_be_local), None)


def has_worked(report: JobReport, position: object) -> bool:
    """Check whether a report shows that the job works on its host: it has finished, or has made progress.

    Progress means written rows, or a commit beyond `position`. It counts because some jobs never finish.
    """
    if report.state == "progress":
        return report.counts.written > 0 or report.position not in (None, position)
    return report.state in ("done", "planned")


def name_hosts(report: FailedReport | PlannedReport, find_host: Callable[[Fault], str]) -> JobReport:
    """Return the report with `Fault.host` set in its own fault, or in the faults of the streams that it has planned."""

    def name_host(fault: Fault) -> Fault:
        return fault if fault.host else replace(fault, host=find_host(fault))

    if report.state == "failed":
        return replace(report, fault=name_host(report.fault or Fault(code=report.code)))
    streams = (
        replace(stream, fault=name_host(stream.fault or Fault())) if stream.error else stream
        for stream in report.stream_plans
    )
    return replace(report, stream_plans=tuple(streams))

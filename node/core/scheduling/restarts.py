"""Starts a run again after the loss of its snapshot, a doubt that may be temporary, or a conflict of definitions.

The run ends as cancelled, and its fact asks for a successor. That is an ordinary new run, so the sinks discard what the
first one has staged. Its id follows from the id of the first one: it sorts directly after it, and has the same last
part, so a client that waits for the run also waits for the successor.
"""

import re
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from collect_node._plugin.faults import MAY_BE_TEMPORARY
from node.core.protocol.jobs import SNAPSHOT_LOST
from node.core.scheduling.run import LiveRun
from state import merge
from state.entries import RunFacts, TaskFacts
from state.facts import RESTARTED
from state.merge import RunRequest

MAX_RESTARTS = 3
"""The number of times that a run starts again after losing its source's snapshot, before it fails."""
_INFIX = "-again"


def _split_run_id(run: str) -> tuple[str, int]:
    """Return the id of the first run, and the number of restarts since."""
    first, _, rest = run.partition(_INFIX)
    number = re.match(r"[0-9]{1,9}", rest)
    return first, int(number[0]) if number else 0


def get_requested_run(run: str) -> str:
    """Return the id under which a run was requested, before any restart."""
    return _split_run_id(run)[0]


def count_restarts(run: str) -> int:
    """Count the runs whose place the run with this id has taken."""
    return _split_run_id(run)[1]


def collect_fingerprints(run: RunFacts) -> set[str]:
    """Return the hashes of the task definitions (spec and generation) with which stewards have worked on a run.

    A steward's hash is left out if it restarted the run without having written a record. Only a network partition leads
    to several hashes.
    """
    return {fact.fingerprint for fact in run.facts.values() if fact.error_code != RESTARTED or fact.totals.written}


def should_restart_run(run: LiveRun) -> bool:
    """Check whether a failed run should be replaced by a new one.

    That is so up to `MAX_RESTARTS` times if it has lost the snapshot of its source, and once if another reading may end
    its doubt. It is not if the run has already appended a whole table, which the new run would append again.
    """
    failed = run.list_failed_shards()
    restarts = count_restarts(run.name)
    is_lost = any(shard.code == SNAPSHOT_LOST and shard.plan.restarts for shard in failed) and restarts < MAX_RESTARTS
    is_doubted = any(shard.fault and shard.fault.cause == MAY_BE_TEMPORARY for shard in failed) and not restarts
    if run.published and not run.stream_runs:  # the other parts of its range are covered now
        is_doubted = False
    if not (is_lost or is_doubted):
        return False
    published = run.stream_runs.list_published_streams() if run.stream_runs else ()
    return not any(stream.mode == "full" and sink.mode == "append" for stream in published for sink in stream.sinks)


def find_successor(facts: TaskFacts, run: str) -> str:
    """Return the id of the run that takes the place of this one; "" if there is none."""
    fact = merge.find_run_fact(facts, run)
    if fact is None or fact.error_code != RESTARTED:
        return ""
    first, restarts = _split_run_id(run)
    return f"{first}{_INFIX}{restarts + 1}-{first.rpartition('-')[2]}"


def list_restart_requests(facts: TaskFacts, requested: Sequence[RunRequest]) -> Iterator[RunRequest]:
    """Yield a request for each run that replaces a restarted one. `requested` lists the users' requests."""
    for name, run in facts.runs.list_unsettled():
        if successor := find_successor(facts, name):
            first = _split_run_id(name)[0]
            scheduled = RunRequest(first, 0, next(iter(run.facts.values())).scheduled_ms, "schedule")
            yield replace(
                next((request for request in requested if request.run == first), scheduled), run=successor, origin=""
            )

"""Counts the runs that have ended and the records that they moved, by tenant, since this node started.

No count ever decreases. A record that is read again after a failure counts again.
"""

from collections import Counter

from node.core.scheduling.queue import BulkGroup
from state.facts import Totals


class RunCounters:
    """Counters for the runs that this node schedules. `runs`: (tenant, final state) -> runs.

    `records`: outcome -> tenant -> number of records. `read_bytes`: tenant -> bytes read from sources.
    """

    def __init__(self) -> None:
        self.runs: Counter[tuple[str, str]] = Counter()
        self.records = {kind: Counter[str]() for kind in _numbers(Totals())}
        self.read_bytes: Counter[str] = Counter()

    def tenants(self) -> set[str]:
        """The tenants that have any count."""
        return {tenant for tenant, _ in self.runs} | self.read_bytes.keys()

    def add_progress(self, tenant: str, before: Totals, after: Totals) -> None:
        """The totals of a shard have changed."""
        counted = _numbers(before)
        for kind, number in _numbers(after).items():
            self.records[kind][tenant] += max(0, number - counted[kind])
        self.read_bytes[tenant] += max(0, after.bytes - before.bytes)

    def add_bulk(self, group: BulkGroup) -> None:
        """The outcomes of a group are about to be written."""
        for (state, read, written, skipped, size), bits in group.outcomes.items():
            runs = len(bits)
            self.runs[group.tenant, state] += runs
            moved = Totals(read * runs, written * runs, skipped * runs, bytes=size * runs)
            self.add_progress(group.tenant, Totals(), moved)


def _numbers(totals: Totals) -> dict[str, int]:
    return {
        "read": totals.read,
        "written": totals.written,
        "skipped": totals.skipped,
        "dead": totals.dead,
        "dropped": sum(count for count, _, _ in totals.drops.values()),
    }

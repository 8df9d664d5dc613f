"""Reports the successes of a bundle's jobs together.

The jobs run side by side in a worker, and share their commits; see `small_tasks`. `BundleSuccesses` collects the
reports of those that end with a plain success. With any other report a job leaves its bundle, and continues where
it is.

Invariant: each job is named in exactly one `BundleProgress`, as done or as left.
"""

import asyncio
from collections.abc import Callable

import msgspec

from node.core.protocol.jobs import JobCounts, JobKey, JobReport


class BundleProgress(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """A worker's message about the jobs that have finished in a bundle, or have left it.

    Attributes:
        number: The number of the bundle.
        done: The jobs that have succeeded, grouped by their counts.
        left: The jobs that have left the bundle, each with its first report.

    """

    number: int
    done: list[tuple[JobCounts, list[JobKey]]] = []
    left: dict[JobKey, JobReport] = {}

    def remove_from_jobs(self, jobs: set[JobKey]) -> None:
        jobs.difference_update(self.left, *[keys for _, keys in self.done])


class BundleSuccesses:
    """Collects the reports of successful jobs, and emits one message per bundle in each round of the event loop."""

    def __init__(self, emit: Callable[[BundleProgress], None]) -> None:
        self._emit = emit
        self._reports: dict[int, dict[bytes, list[JobReport]]] = {}
        """Bundle number -> encoded counts -> the reports with these counts."""

    def add_report(self, number: int, report: JobReport) -> None:
        """Add the last report of a job. Raises the errors of `UNENCODABLE`."""
        counts = msgspec.msgpack.encode(report.counts)
        if not self._reports:
            asyncio.get_running_loop().call_soon(self._emit_successes)
        self._reports.setdefault(number, {}).setdefault(counts, []).append(report)

    def _emit_successes(self) -> None:
        bundles = self._reports
        self._reports = {}
        for number, by_counts in bundles.items():
            done = [(reports[0].counts, [report.key for report in reports]) for reports in by_counts.values()]
            self._emit(BundleProgress(number, done))

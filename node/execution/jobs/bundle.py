"""Reports the successes of a bundle's jobs together.

The jobs run side by side in a worker, and share their commits; see `small_tasks`. `BundleSuccesses` collects the
reports of those that end with a plain success. With any other report a job leaves its bundle, and continues where
it is.

Invariant: each job is named in exactly one `BundleProgress`, as done or as left.
"""

import asyncio
from collections.abc import Callable

import msgspec

from node.core.protocol.jobs import AlikeSuccesses, JobCounts, JobKey, JobReport


class BundleProgress(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """A worker's message about the jobs that have finished in a bundle, or have left it.

    Attributes:
        number: The number of the bundle.
        done: The jobs that have succeeded, grouped by their counts.
        left: The jobs that have left the bundle, each with its first report.

    """

    number: int
    done: list[AlikeSuccesses] = []
    left: dict[JobKey, JobReport] = {}

    def remove_from_jobs(self, jobs: set[JobKey]) -> None:
        jobs.difference_update(self.left, *[alike.keys for alike in self.done])


class BundleSuccesses:
    """Collects the reports of successful jobs, and emits one message per bundle in each round of the event loop."""

    def __init__(self, emit: Callable[[BundleProgress], None]) -> None:
        self._emit = emit
        self._successes: dict[int, dict[bytes, AlikeSuccesses]] = {}
        """Bundle number -> encoded counts -> the jobs with these counts."""

    def add_success(self, number: int, key: JobKey, counts: JobCounts) -> None:
        """Add a job that has succeeded. Raises the errors of `UNENCODABLE`."""
        common = msgspec.structs.replace(counts, bytes=0)  # responses rarely have the same size
        encoded = msgspec.msgpack.encode(common)
        if not self._successes:
            asyncio.get_running_loop().call_soon(self._emit_successes)
        by_counts = self._successes.setdefault(number, {})
        if encoded not in by_counts:
            by_counts[encoded] = AlikeSuccesses(common, [], [])
        by_counts[encoded].keys.append(key)
        by_counts[encoded].sizes.append(counts.bytes)

    def _emit_successes(self) -> None:
        bundles = self._successes
        self._successes = {}
        for number, by_counts in bundles.items():
            self._emit(BundleProgress(number, list(by_counts.values())))

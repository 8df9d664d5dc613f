"""Finds the target whose input crashes a worker, as a damaged file does in a C library.

The targets that ran during a crash are *suspects*, and run alone from then on. One that has the worker to itself during
another crash is the *culprit*, and fails without being run again. Neither crash counts against the task.

Each node does that for itself, and only for the current run of a task. So a retry tries every target again.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from cachetools import FIFOCache
from msgspec.structs import replace

from node.core.protocol.jobs import Job, JobKey
from node.execution.host.running_targets import CULPRITS_HINT, SUSPECTS_HINT

MAX_CULPRITS = 100
"""The number of culprits in one run beyond which the function itself is probably broken, so the task is blamed."""
CRASHES_PER_CULPRIT = 4
"""The number of crashes that finding one culprit may take. With more, the task is blamed."""
MAX_TASKS = 100


@dataclass
class _Findings:
    """What the crashes during one run of a task have shown.

    Attributes:
        suspects: The targets that were running during a crash.
        culprits: The targets that have crashed a worker on their own, each with the reason of that crash.

    """

    run: str
    crashes: int = 0
    suspects: set[str] = field(default_factory=set)
    culprits: dict[str, str] = field(default_factory=dict)


class CrashedTargets:
    def __init__(self) -> None:
        self._by_task = FIFOCache[str, _Findings](MAX_TASKS)

    def add_hints(self, job: Job) -> Job:
        """Return the job with hints that name the targets of its run that have crashed a worker, or may have."""
        findings = self._by_task.get(job.key.task)
        if findings is None or findings.run != job.key.run:
            return job
        return replace(
            job, hints={**job.hints, SUSPECTS_HINT: sorted(findings.suspects), CULPRITS_HINT: findings.culprits}
        )

    def record_crash(self, running: Iterable[tuple[JobKey, str]], reason: str, *, is_only_task: bool) -> bool:
        """Record that a worker has crashed while these targets ran. Return True to blame a target, not the task.

        It is False if the worker also served other tasks, or if the run has had too many crashes.
        """
        crashed = list(running)
        for job, target in crashed:
            findings = self._ensure_findings(job)
            if is_only_task and len(crashed) == 1 and target in findings.suspects:
                findings.culprits[target] = reason
            findings.suspects.add(target)
        if not (crashed and is_only_task):
            return False

        findings = self._ensure_findings(crashed[0][0])
        findings.crashes += 1
        culprits = len(findings.culprits)
        return culprits <= MAX_CULPRITS and findings.crashes <= CRASHES_PER_CULPRIT * (culprits + 1)

    def _ensure_findings(self, job: JobKey) -> _Findings:
        findings = self._by_task.get(job.task)
        if findings is None or findings.run != job.run:
            findings = _Findings(job.run)
        self._by_task[job.task] = findings
        return findings

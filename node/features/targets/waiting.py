"""Decides for how long a list waits for a host that fails for all its targets.

A list of one API's ids waits at least as long as a lone task would, because it has nothing else to do. Among the URLs
of many hosts, dead ones are usual, and the rows of all others are not published while the list waits for one of them.
"""

from typing import NamedTuple

from collect_node.schema.spec import DEFAULT_ATTEMPTS, Retry
from node.core.protocol.jobs import FailedReport
from node.core.scheduling.server_keys import ServerError, classify_failure, has_server_answered
from node.core.scheduling.timing import sum_retry_delays
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import WAIT_EVENT, JobNotices
from node.spec.targets import FAILED_TARGETS_FILE
from node.spec.units import format_duration

MAX_OUTAGE = 120.0
MAX_OUTAGE_OF_FEW_HOSTS = 600.0
"""Seconds for which a host that has worked may be down."""
FEW_HOSTS = 3
"""A list with at most this many hosts probably calls APIs, and needs each of them."""


def is_retry(info: JobInfo) -> bool:
    """Check whether a job reads targets that have failed before: dead letters, or the list that a command printed."""
    assert info.spec.targets is not None
    list_path = str((info.spec.targets.source or {}).get("path", ""))
    return info.job.replay is not None or list_path.endswith(FAILED_TARGETS_FILE)


def report_wait(notices: JobNotices, failure: FailedReport, seconds: float) -> None:
    """Tell the user that the list waits for a host, and for how many seconds at most."""
    text = f"the list waits for its server, for up to {format_duration(round(seconds))}: {failure.error}"
    notices.log_event(WAIT_EVENT, level="warning", text=text)


class WaitPolicy(NamedTuple):
    """The time limits of one list.

    Attributes:
        retry: The retry policy of its task.
        hosts: The number of hosts in the whole list, in all shards.
        default_attempts: How often a lone task is tried, unless `retry` says otherwise. A command gives up sooner than
            a node does.

    """

    retry: Retry
    hosts: int
    default_attempts: int = DEFAULT_ATTEMPTS

    @property
    def has_few_hosts(self) -> bool:
        return self.hosts <= FEW_HOSTS

    def compute_time_limit(self, failure: FailedReport, *, has_worked: bool, may_be_bad_ids: bool) -> float:
        """Return for how many seconds the list waits for a host.

        Args:
            failure: The last failure of the host.
            has_worked: Whether any target of the host has been read.
            may_be_bad_ids: Whether the failing targets may be the fault, which no health check has ruled out.

        """
        retry_seconds = self._sum_retry_delays(DEFAULT_ATTEMPTS)
        if may_be_bad_ids:
            return retry_seconds if self.has_few_hosts else 0.0
        if has_worked:
            return max(MAX_OUTAGE_OF_FEW_HOSTS, retry_seconds) if self.has_few_hosts else MAX_OUTAGE

        # A wrong password does not go away by itself, and many refused logins may lock the account.
        if classify_failure(failure) is ServerError.REFUSED_LOGIN:
            return 0.0
        # A host that answers 503 exists, and is probably being deployed. One that cannot be reached may be misspelt.
        if has_server_answered(failure):
            return retry_seconds if self.has_few_hosts else 0.0
        return self._sum_retry_delays(self.default_attempts) if self.hosts == 1 else 0.0

    def _sum_retry_delays(self, default_attempts: int) -> float:
        return sum_retry_delays(self.retry, self.retry.attempts or default_attempts)

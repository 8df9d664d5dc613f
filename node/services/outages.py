"""Tells the steward what it cannot see about an outage: that a credential has changed, and that the server had worked.

`node.core.scheduling.outages` waits for hours only for a server that had worked. A steward may never have seen that, if
it has joined or was restarted during the outage. So the node asks its peers, and keeps its own list in a file.

It also logs when an outage begins and ends, and counts the waiting tasks for /metrics.
"""

import asyncio
import contextlib
import math
from collections import Counter

import msgspec

from collect_node.plugin import Retryable
from collect_node.schema.spec import Seconds
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.config.setting import Setting
from node.core.outage_view import describe_outage
from node.core.scheduling.failure_streaks import Streak
from node.core.scheduling.outages import DEFAULT_MAX_WAIT, Outage
from node.core.scheduling.server_keys import ServerKey, list_credentials
from node.service import Metric, Service, ServiceHost
from state.storage.durable import replace_file

log = get_logger(__name__)

MAX_OUTAGE = Setting(
    "tasks.max_outage",
    Seconds,
    DEFAULT_MAX_WAIT,
    "How long a backlog waits for a source or a sink that had worked, before its tasks fail.",
    title="Longest wait for a server",
)
WORKED_FILE = "worked-servers.v1"
CHECK_INTERVAL = 0.5
MIN_SAVE_INTERVAL = 5.0
"""Seconds between two searches for servers that the file lacks."""
MAX_SAVED_AGE_MS = 3_600_000
"""By how much the time of a success in the file may be behind."""

_Successes = list[tuple[ServerKey, int]]
"""Keys, each with the Unix time of its last success in milliseconds."""


class FindSuccesses(Call[_Successes], name="outages.successes"):
    """A steward with closed keys -> all nodes: say when a job has last succeeded at each of these keys."""

    keys: list[ServerKey]


class OutageService(Service):
    settings = (MAX_OUTAGE,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._outages = host.core.steward.outages
        self._history = self._outages.history
        self._credentials: dict[Outage, int] = {}
        """A hash of the values of each outage's connections and secrets, at the last check."""
        self._asked_at_probe: dict[Outage, int] = {}
        self._asked_logins: set[Streak] = set()
        self._logged: dict[Outage, int] = {}
        """The outages whose beginning is in the log, each with the time of its last success before that."""
        self._saved: dict[ServerKey, int] = {}
        self._next_save = -math.inf
        host.settings.add_listener(MAX_OUTAGE.key, self._apply_max_wait)

    def _apply_max_wait(self) -> None:
        self._outages.max_wait = self.host.settings.get(MAX_OUTAGE)

    def forget_tenant(self, tenant: str, /) -> None:
        self._history.forget_tenant(tenant)

    async def run(self) -> None:
        await self._load_successes()
        while True:
            self._notice_changed_credentials()
            self._log_changes()
            await self._ask_peers()
            await self._save_successes()
            await asyncio.sleep(CHECK_INTERVAL)

    async def collect_metrics(self) -> list[Metric]:
        counts = Counter[tuple[str, str]]()
        for outage in self._outages.list_confirmed():
            counts[outage.tenant, outage.key.task_side] += self._outages.count_waiting_tasks(outage).total()
        about = "Tasks that this node holds back because their source or sink is unavailable, or refuses the login."
        return [
            Metric("collect_outage_waiting_tasks", "gauge", about, count, {"tenant": tenant, "side": side})
            for (tenant, side), count in counts.items()
        ]

    def _log_changes(self) -> None:
        confirmed = self._outages.list_confirmed()
        for outage in self._logged.keys() - confirmed:
            worked_ms = self._logged.pop(outage)
            if outage.breaker.is_abandoned:
                log.error("an outage has lasted too long, so its tasks fail", tenant=outage.tenant, cause=outage.cause)
            elif self._history.get_worked_ms(outage.key) > worked_ms:
                log.info("an outage is over, and its tasks go on", tenant=outage.tenant, cause=outage.cause)
            else:  # they were cancelled, paused or moved, or now get another error
                log.info("tasks no longer wait for an outage", tenant=outage.tenant, cause=outage.cause)

        for outage in confirmed:
            if outage not in self._logged:
                self._logged[outage] = self._history.get_worked_ms(outage.key)
                words = describe_outage(self._outages, outage)
                log.warning("tasks wait for an outage", tenant=outage.tenant, cause=words.summary, remedy=words.remedy)

    def _notice_changed_credentials(self) -> None:
        """Compare the values themselves, because a secret may also be a file that an operator replaces."""
        before = self._credentials
        self._credentials = {outage: self._hash_credentials(outage) for outage in self._outages.closed.values()}
        for outage, current in self._credentials.items():
            if before.get(outage, current) != current:
                self._outages.probe_at_once(outage)

    def _hash_credentials(self, outage: Outage) -> int:
        names = list_credentials(outage.tenant, outage.spec, outage.key.side)
        try:
            return hash(tuple(map(self.host.secrets.read_value, names)))
        except Retryable:  # it is being replaced
            return 0

    async def _ask_peers(self) -> None:
        """Ask about the servers that have never worked here. Repeat it after each probe: a peer may be back."""
        before = self._asked_at_probe
        unproven = (outage for key, outage in self._outages.closed.items() if not self._history.get_worked_ms(key))
        self._asked_at_probe = {outage: outage.breaker.failed_probes for outage in unproven}
        keys = [outage.key for outage, probes in self._asked_at_probe.items() if before.get(outage) != probes]
        keys += self._take_refused_logins()
        if not keys:
            return

        for successes in (await self.host.ask_live_nodes(FindSuccesses(keys))).values():
            for key, at_ms in successes or ():
                self._history.learn_success(key, at_ms)

    def _take_refused_logins(self) -> list[ServerKey]:
        """Return the logins that were newly refused and have never worked here. Their tasks wait briefly for peers."""
        before = self._asked_logins
        refused = {key: streak for key, streak in self._history.streaks.items() if key.login}
        self._asked_logins = set(refused.values())
        return [key for key, streak in refused.items() if streak not in before and not self._history.get_worked_ms(key)]

    @handles
    async def _find_successes(self, call: FindSuccesses) -> _Successes:
        return [(key, self._history.get_worked_ms(key)) for key in call.keys]

    async def _load_successes(self) -> None:
        # Without the file, the tasks of an outage only fail sooner, and say so.
        with contextlib.suppress(OSError, msgspec.DecodeError):
            data = await asyncio.to_thread((self.host.data / WORKED_FILE).read_bytes)
            self._saved = dict(msgspec.msgpack.decode(data, type=_Successes))
        for key, at_ms in self._saved.items():
            self._history.learn_success(key, at_ms)

    async def _save_successes(self) -> None:
        if read_boottime() < self._next_save:
            return
        self._next_save = read_boottime() + MIN_SAVE_INTERVAL

        worked = self._history.worked
        has_news = any(last.at_ms > self._saved.get(key, 0) + MAX_SAVED_AGE_MS for key, last in worked.items())
        if has_news or len(worked) != len(self._saved):
            successes = {key: last.at_ms for key, last in worked.items()}
            data = msgspec.msgpack.encode(list(successes.items()))
            with contextlib.suppress(OSError):  # a full disk has an alert of its own
                await asyncio.to_thread(replace_file, self.host.data / WORKED_FILE, data)
                self._saved = successes

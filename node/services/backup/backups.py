"""Decides when this node writes and tests its backup, and reports the backup status of all nodes."""

import asyncio
import base64
import contextlib
import time
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
from structlog import get_logger

from collect_node.schema.backup import BackupStatus, DrillResult
from gossip.identity import NodeId
from node.clock import boottime, wall_ms
from node.core.task_view import instant
from node.membership.enrollment import Enrollment
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer
from node.runtime.sharing import keep
from node.security.roster import BadRoster
from node.service import Host
from node.services.backup.shipper import Shipper

log = get_logger(__name__)

INTERVAL = 2.0
"""Seconds between two objects of a busy node. It leaves time to take over from a dead node within `MOST_LAG`."""
MOST_LAG = 10.0
DRILL_EVERY, DRILL_SOON = 7 * 86_400.0, 600.0
"""Seconds until the next drill: `DRILL_EVERY` after a pass, `DRILL_SOON` after a failure or at startup."""
DRILL_TIMEOUT = 15.0
LAST_WRITE = 3.0
"""Seconds that a stopping node waits for the store."""


class Backups:
    """`shipper`: None if this node has no backup. `drill`: the last drill."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.shipper = Shipper(host) if host.config.backup.url else None
        self.operations = {"backup-status": self._status, "backup-drill": self._drill}
        self.drill: DrillResult | None = None
        self._next_drill = boottime() + DRILL_SOON
        self._error: str | None = None
        self._unprotected: list[str] = []

    async def run(self) -> None:
        if (shipper := self.shipper) is None:
            return
        try:
            await asyncio.gather(self._keep_shipping(shipper), self._watch(shipper))
        finally:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._ship(shipper), LAST_WRITE)

    async def _keep_shipping(self, shipper: Shipper) -> None:
        while True:
            if self._host.health.compared:  # until then the node assumes it stewards all slots
                await self._ship(shipper)
            await asyncio.sleep(INTERVAL)

    async def _ship(self, shipper: Shipper) -> None:
        try:
            await shipper.ship()
        except (OSError, ValueError) as error:
            if self._error is None:
                log.error("the backup cannot be written", error=str(error))
            self._error = str(error)
        else:
            self._error = None

    async def _watch(self, shipper: Shipper) -> None:
        """Ask the next two nodes for their last objects, and drill when it is due."""
        core = self._host.core
        while True:
            await asyncio.sleep(INTERVAL)
            following = sorted(core.ownership.live() - {core.me}, key=lambda node: (node < core.me, node))[:2]
            answers = await self._host.rpc.call_all(following, "backup-status", {})
            peers = msgspec.convert(list(filter(None, answers.values())), list[BackupStatus])
            shipper.peers = {
                peer.node: peer.last for peer in peers if peer.last or peer.error or not peer.url
            }
            self._unprotected = [peer.node for peer in peers if not peer.url]
            if boottime() >= self._next_drill and shipper.has_tasks:
                await self._drill({})

    def warnings(self) -> Iterator[str]:
        """Warnings contain no changing numbers, because a warning is identified by its text."""
        name, more = self._host.config.node.name, "`collect backup status` says why"
        if self.shipper is not None and self.shipper.lag > MOST_LAG:
            yield f"the backup of node {name} is more than {MOST_LAG:g} s behind; {more}"
        if self.drill is not None and self.drill.problems:
            yield f"the backup of node {name} has failed its drill; {more}"
        for node in self._unprotected:
            yield f"the backup lacks the tasks of node {node}; add [backup] to its node.toml"

    async def _status(self, _: dict[str, Any]) -> Any:
        status = BackupStatus(node=self._host.config.node.name, error=self._error, drill=self.drill)
        if self.shipper is None:
            status.error = "it has no backup; add [backup] to its node.toml"
        else:
            status.url, status.last = self._host.config.backup.url, self.shipper.last
            status.lag_s = round(self.shipper.lag, 1)
        return msgspec.to_builtins(status)

    async def _drill(self, arguments: dict[str, Any]) -> Any:
        if self.shipper is not None:
            try:
                self.drill = await self.shipper.drill()
            except (OSError, ValueError) as error:
                self.drill = DrillResult(at=instant(wall_ms()), slot=None, facts=0, problems=[str(error)])
            proven = self.drill.facts and not self.drill.problems
            self._next_drill = boottime() + (DRILL_EVERY if proven else DRILL_SOON)
            log.info("a drill has read the backup", facts=self.drill.facts, problems=self.drill.problems)
        return await self._status(arguments)

    async def everywhere(self, operation: str) -> list[BackupStatus]:
        """The answers of all live nodes, by name."""
        ownership = self._host.core.ownership

        async def ask(node: NodeId) -> BackupStatus:
            name = ownership.members[node].meta.name
            try:
                answer = await self._host.rpc.call(node, operation, {}, timeout=DRILL_TIMEOUT)
            except (NoAnswer, Refused) as error:
                return BackupStatus(node=name, error=str(error))
            return msgspec.convert(answer, BackupStatus)

        return sorted(await asyncio.gather(*map(ask, ownership.live())), key=lambda status: status.node)

    async def restore(self, records: Mapping[str, str]) -> list[str]:
        """Merge records into the commons as if they came from a returning node. Returns the kinds that changed."""
        try:
            kinds = await keep(self._host.membership, partial(self._merge, records))
        except (BadRoster, ValueError) as error:
            raise refuse(422, "invalid", f"these records are not from a backup: {error}") from None
        self._host.settings.refresh()
        return kinds

    async def _merge(self, records: Mapping[str, str], enrollment: Enrollment) -> list[str]:
        kinds = []
        for commons in self._host.membership.commons:
            given = records.get(commons.name) if commons.backed_up else None
            if given and (changed := commons.merge(base64.b64decode(given), time.time())):
                await enrollment.share(commons, *changed)
                kinds.append(commons.about)
        return kinds

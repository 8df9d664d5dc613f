"""Decides when this node writes and tests its backup, and reports the backup status of all nodes."""

import asyncio
import base64
import contextlib
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from collect_node.schema.backup import BackupStatus, DrillResult, SettingsBackup
from node.api.route import get, post
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.base.problems import build_refusal
from node.core.task_view import format_timestamp
from node.mesh.membership.enrollment import Enrollment
from node.runtime.sharing import run_enrollment
from node.security.roster import BadRoster
from node.service import Metric, Service, ServiceHost
from node.services.backup.shipper import BackupShipper

log = get_logger(__name__)

SHIP_INTERVAL = 2.0
"""Seconds between two objects of a busy node. It leaves time to take over from a dead node within `MAX_LAG`."""
MAX_LAG = 10.0
DRILL_INTERVAL = 7 * 86_400.0
DRILL_RETRY_DELAY = 600.0
"""Seconds until the next drill: `DRILL_INTERVAL` after a pass, `DRILL_RETRY_DELAY` after a failure or at startup."""
DRILL_TIMEOUT = 15.0
FINAL_WRITE_TIMEOUT = 3.0
"""Seconds that a stopping node waits for the store."""


class ReadBackupStatus(Call[BackupStatus], name="backup-status"):
    """Any node -> another: report the state of its backup."""


class DrillBackup(Call[BackupStatus], name="backup-drill"):
    """Any node -> all nodes: read a slot from the backup and compare it, then report the state of the backup."""


class BackupService(Service):
    """Writes and tests the backup of this node. `shipper`: None if this node has no backup. `drill`: the last drill."""

    tag = "backup"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self.shipper = BackupShipper(host) if host.config.backup.url else None
        self.drill: DrillResult | None = None
        self._next_drill = read_boottime() + DRILL_RETRY_DELAY
        self._error: str | None = None
        self._unprotected: list[str] = []

    async def run(self) -> None:
        if (shipper := self.shipper) is None:
            return
        try:
            await asyncio.gather(self._ship_changes_forever(shipper), self._watch_peers_and_drill(shipper))
        finally:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._try_ship_changes(shipper), FINAL_WRITE_TIMEOUT)

    async def _ship_changes_forever(self, shipper: BackupShipper) -> None:
        while True:
            if self.host.health.synced:  # until then the node assumes it stewards all slots
                await self._try_ship_changes(shipper)
            await asyncio.sleep(SHIP_INTERVAL)

    async def _try_ship_changes(self, shipper: BackupShipper) -> None:
        try:
            await shipper.ship_changes()
        except (OSError, ValueError) as error:
            if self._error is None:
                log.error("the backup cannot be written", error=str(error))
            self._error = str(error)
        else:
            self._error = None

    async def _watch_peers_and_drill(self, shipper: BackupShipper) -> None:
        """Ask the next two nodes for their last objects, and drill when it is due."""
        core = self.host.core
        while True:
            await asyncio.sleep(SHIP_INTERVAL)
            following = sorted(core.ownership.get_live_nodes() - {core.me}, key=lambda node: (node < core.me, node))[:2]
            answers = await self.host.rpc.call_all(following, ReadBackupStatus())
            peers = list(filter(None, answers.values()))
            shipper.peers = {peer.node: peer.last for peer in peers if peer.last or peer.error or not peer.url}
            self._unprotected = [peer.node for peer in peers if not peer.url]
            if read_boottime() >= self._next_drill and shipper.has_tasks:
                await self._run_drill(DrillBackup())

    def list_warnings(self) -> Iterator[str]:
        """List warnings without changing numbers, because a warning is identified by its text."""
        name = self.host.config.node.name
        more = "`collect backup status` says why"
        if self.shipper is not None and self.shipper.lag > MAX_LAG:
            yield f"the backup of node {name} is more than {MAX_LAG:g} s behind; {more}"
        if self.drill is not None and self.drill.problems:
            yield f"the backup of node {name} has failed its drill; {more}"
        for node in self._unprotected:
            yield f"the backup lacks the tasks of node {node}; add [backup] to its node.toml"

    async def collect_metrics(self) -> Iterable[Metric]:
        drill = self.drill
        if self.shipper is None:
            return ()
        failed = int(drill is not None and bool(drill.problems))
        return (
            Metric("collect_backup_lag_seconds", "gauge", "How far the backup is behind.", self.shipper.lag),
            Metric("collect_backup_bytes_total", "counter", "Bytes written to the backup.", self.shipper.written),
            Metric("collect_backup_drill_failed", "gauge", "1 if the last drill has failed.", failed),
        )

    @handles
    async def _report_status(self, _: ReadBackupStatus) -> BackupStatus:
        status = BackupStatus(node=self.host.config.node.name, error=self._error, drill=self.drill)
        if self.shipper is None:
            status.error = "it has no backup; add [backup] to its node.toml"
        else:
            status.url = self.host.config.backup.url
            status.last = self.shipper.last
            status.lag_s = round(self.shipper.lag, 1)
        return status

    @handles
    async def _run_drill(self, _: DrillBackup) -> BackupStatus:
        if self.shipper is not None:
            try:
                self.drill = await self.shipper.run_drill()
            except (OSError, ValueError) as error:
                self.drill = DrillResult(at=format_timestamp(read_wall_ms()), slot=None, facts=0, problems=[str(error)])
            proven = self.drill.facts and not self.drill.problems
            self._next_drill = read_boottime() + (DRILL_INTERVAL if proven else DRILL_RETRY_DELAY)
            log.info("a drill has read the backup", facts=self.drill.facts, problems=self.drill.problems)
        return await self._report_status(ReadBackupStatus())

    @get("/v1/backup", role="viewer")
    async def read_backup(self) -> list[BackupStatus]:
        """Get the state of the backup of each live node."""
        return await self._collect_statuses(ReadBackupStatus())

    @post("/v1/backup/drill", role="operator", body=None, destroys=False)
    async def drill_backup(self) -> list[BackupStatus]:
        """Have each live node read a slot from its backup, and compare it."""
        return await self._collect_statuses(DrillBackup())

    async def _collect_statuses(self, call: Call[BackupStatus]) -> list[BackupStatus]:
        statuses = [
            BackupStatus(node=node, error=str(outcome)) if isinstance(outcome, Exception) else outcome
            for node, outcome in await self.host.collect_outcomes(call, within=DRILL_TIMEOUT)
        ]
        return sorted(statuses, key=lambda status: status.node)

    @post("/v1/backup/settings", role="admin", body_required=True, problems=(503,), destroys=False)
    async def restore_settings(self, body: SettingsBackup) -> list[str]:
        """Merge the settings and access tokens of a backup into this mesh.

        They are merged as if they came from a returning node. The answer lists the kinds of entries that changed.
        """
        try:
            kinds = await run_enrollment(self.host.membership, partial(self._merge_records, body.records))
        except (BadRoster, ValueError) as error:
            raise build_refusal(422, "invalid", f"these entries are not from a backup: {error}") from None
        self.host.settings.refresh()
        return kinds

    async def _merge_records(self, records: Mapping[str, str], enrollment: Enrollment) -> list[str]:
        kinds = []
        for kind in self.host.membership.shared_records:
            given = records.get(kind.name) if kind.backed_up else None
            if given and (changed := kind.merge_encoded_records(base64.b64decode(given), time.time())):
                await enrollment.share_records(kind, *changed)
                kinds.append(kind.label)
        return kinds

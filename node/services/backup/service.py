"""A continuous backup of the tasks, in a folder or a bucket. `node.backup` explains the design."""

from collections.abc import Iterable

from node.service import Host, Metric, Service
from node.services.backup import routes
from node.services.backup.backups import Backups


class Backup(Service):
    routes = routes.ROUTES

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._backups = Backups(host)
        self.parts = (self._backups,)
        self.calls = self._backups.operations

    async def run(self) -> None:
        await self._backups.run()

    def warnings(self) -> Iterable[str]:
        return self._backups.warnings()

    async def metrics(self) -> Iterable[Metric]:
        shipper, drill = self._backups.shipper, self._backups.drill
        if shipper is None:
            return ()
        failed = int(drill is not None and bool(drill.problems))
        return (
            Metric("collect_backup_lag_seconds", "gauge", "How far the backup is behind.", shipper.lag),
            Metric("collect_backup_bytes_total", "counter", "Bytes written to the backup.", shipper.written),
            Metric("collect_backup_drill_failed", "gauge", "1 if the last drill has failed.", failed),
        )

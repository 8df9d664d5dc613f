"""The example package is upgraded node by node, while its scheduled task reads an FTP server on which files arrive."""

import itertools
import shutil
import signal
from collections import defaultdict
from pathlib import Path

import pytest

from collect_node.schema.tasks import TERMINAL, Run
from tests.plugins.packages import install_package
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, fetch_task, set_rate, submit_task, wait_until
from tests.support.ftp_example import (
    ALLOW_LOOPBACK,
    PACKAGE,
    WITH_SECRET,
    FtpFolder,
    list_rows,
    read_stored_records,
    serve_ftp,
)

pytestmark = pytest.mark.processes

TASK = "deliveries"
OLD = "1.0.0"
NEW = "2.0.0"
SLOW = 20
FAST = 100_000
"""Rows a second."""


def install_new_version(folder: Path) -> Path:
    """Install a version 2 of the example, which adds the field `version` to each row."""
    package = shutil.copytree(PACKAGE, folder / "package")
    edits = [
        ("pyproject.toml", f'version = "{OLD}"', f'version = "{NEW}"'),
        ("collect_ftp/source.py", "row, strict=True))", f'row, strict=True), version="{NEW}")'),
    ]
    for name, before, after in edits:
        text = (package / name).read_text()
        assert text.count(before) == 1
        (package / name).write_text(text.replace(before, after))
    return install_package(package, folder)


class Upgrade:
    """Three nodes with the old version, and the steps of the scenario."""

    def __init__(self, folder: Path, ftp: FtpFolder, stop_signal: signal.Signals) -> None:
        self.mesh = Mesh(folder, place=lambda _: LAN_SETUP._replace(wrap=WITH_SECRET))
        self.mesh.config.write_text(self.mesh.config.read_text() + ALLOW_LOOPBACK)
        old_site = install_package(PACKAGE, folder)
        for node in self.mesh.nodes:
            node.tree = old_site
        self._new_site = install_new_version(folder / "new")
        self._ftp = ftp
        self._stop_signal = stop_signal
        self._numbers = itertools.count()

    def upload_files(self, rows: int) -> None:
        number = next(self._numbers)
        for folder in ("north", "south", "east", "west"):
            self._ftp.upload(f"{folder}/{number}.csv", rows)

    async def upgrade_node(self, node: Node) -> None:
        """Restart a node with the new version. Files keep arriving meanwhile."""
        self.upload_files(10)
        node.send_signal(self._stop_signal)
        await node.wait_for_exit()
        self.upload_files(10)
        node.tree = self._new_site
        await node.start()
        await self.mesh.wait_until_ready()
        self.upload_files(10)

    async def begin_long_run(self) -> str:
        """Return the id of a run that has stored rows, and needs minutes for the rest."""
        node = self.mesh.nodes[0]
        await set_rate(node, TASK, SLOW)
        earlier_runs = {record["run"] for record in read_stored_records(self.mesh.root)}
        self._ftp.upload(f"large/{next(self._numbers)}.csv", 10_000)

        async def find_run() -> str | None:
            run = (await fetch_task(node, TASK)).run
            if run is None or run.id in earlier_runs or not run.records.written:
                return None
            return run.id

        return await wait_until(find_run, "a run has stored rows of the large file")

    async def catch_up(self) -> None:
        """Wait until the sink has as many rows as the server."""
        await set_rate(self.mesh.nodes[0], TASK, FAST)
        expected = len(self._ftp.read_rows())

        async def has_all_rows() -> bool:
            return len(read_stored_records(self.mesh.root)) >= expected

        await wait_until(has_all_rows, f"the sink has {expected} rows", every=0.5)

    async def list_runs(self) -> list[Run]:
        async with self.mesh.nodes[0].open_client() as client:
            return await client.list_runs(TASK)


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.parametrize("has_long_run", [False, True], ids=["short-runs", "long-run"])
async def test_no_run_fails_and_none_mixes_versions_silently(
    tmp_path: Path, stop_signal: signal.Signals, *, has_long_run: bool
) -> None:
    """A long run outlasts the whole upgrade, so it has to change its version. Short runs begin during the upgrade."""
    with serve_ftp(tmp_path) as ftp:
        upgrade = Upgrade(tmp_path, ftp, stop_signal)
        async with upgrade.mesh as mesh:
            task = ftp.build_task() | {
                "schedule": "every 2s",
                "limits": {"rate": FAST, "batch_records": 10},
                "transform": [{"plugin": "fields", "set": {"run": "{run}"}}],
            }
            upgrade.upload_files(10)
            await submit_task(mesh.nodes[0], task)
            await upgrade.catch_up()

            long_runs = [await upgrade.begin_long_run()] if has_long_run else []
            for node in mesh.nodes:
                await upgrade.upgrade_node(node)
                if not has_long_run:
                    await upgrade.catch_up()
            await upgrade.catch_up()
            runs = await upgrade.list_runs()

    records = read_stored_records(mesh.root)
    assert list_rows(records) == ftp.read_rows()
    assert [run for run in runs if run.error or run.state in TERMINAL - {"succeeded"}] == []

    versions = defaultdict[str, set[str]](set)
    for record in records:
        versions[record["run"]].add(record.get("version", OLD))
    assert versions[min(versions)] == {OLD}
    assert versions[max(versions)] == {NEW}

    mixed_runs = [run for run, used in versions.items() if len(used) > 1]
    if stop_signal == signal.SIGKILL:  # a job that was sent to the killed node may reach its new version
        assert set(mixed_runs) >= set(long_runs)
    else:
        assert mixed_runs == long_runs

    warnings = {run.id: run.warnings for run in runs}
    assert versions.keys() <= warnings.keys()
    for run_id in mixed_runs:
        [warning] = warnings[run_id]
        assert f"began with version {OLD} of the source ftp and continued with version {NEW}" in warning

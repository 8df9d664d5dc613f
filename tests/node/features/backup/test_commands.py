"""Backup, restore, move and compare, as a user types them."""

import gzip
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from node.base.clock import read_wall_ms
from node.commands.terminal.failures import FAILED, PARTLY, USAGE
from node.core.task_view import format_timestamp
from node.features.backup import objects
from tests.node.features.backup.conftest import CliRunner
from tests.support.waiting import block_until

pytestmark = [pytest.mark.slow, pytest.mark.core]

RESTORE = "backup restore backup --identity key"


@pytest.mark.skipif(not shutil.which("age"), reason="needs age")
def test_age_opens_an_object_with_the_key_file(collect: CliRunner) -> None:
    recipients = tomllib.loads(collect("backup key new.key"))["backup"]["recipients"]
    data = objects.encrypt_object(objects.BackupObject(name="canary", node="a", until_ms=0, entries=[]), recipients)
    assert b"canary" in gzip.decompress(subprocess.check_output(["age", "-d", "-i", "new.key"], input=data))
    assert "exists" in collect("backup key new.key", USAGE)


def test_a_restored_task_continues_at_its_cursor(collect: CliRunner) -> None:
    collect.submit_task("cursor", 5)
    collect("access create grafana --role viewer")
    assert "passed" in collect("backup drill")
    command = f"{RESTORE} --task cursor --context far --settings"
    assert "cursor" in collect(f"{command} --plan")
    assert "--yes" in collect(command, USAGE)
    collect("show cursor --context far", FAILED)
    assert "tasks restored: 1" in collect(f"{command} --yes")
    assert "in the mesh already" in collect(f"{command} --yes")
    assert "grafana" in collect("access list --context far")
    assert "tasks compared: 1" in collect("cluster compare cursor --to far")
    collect.write_rows("cursor", 8)
    collect("run cursor --context far")
    collect("task wait cursor --context far")
    assert collect.read_published("cursor") == list(range(8))
    assert collect("cluster compare cursor --to far", FAILED).split()[-3:] == ["cursor", "4", "7"]


@pytest.mark.parametrize(("sinks", "rows"), [("current", range(2, 8)), ("restored", range(8))])
def test_a_task_runs_after_a_restore_to_before_a_full_refresh(collect: CliRunner, sinks: str, rows: range) -> None:
    name, sink = sinks, collect.root / sinks
    collect.submit_task(name, 3)
    collect("backup drill")
    command = f"{RESTORE} --task {name} --context far --at {format_timestamp(read_wall_ms())} --yes"
    shutil.copytree(sink, "saved")
    collect.write_rows(name, 5)
    for _ in range(2):
        collect("submit task.json --force --wait --yes")
    collect("backup drill")
    if sinks == "restored":
        shutil.rmtree(sink)
        shutil.copytree("saved", sink)
    assert "--sinks current" in collect(command, USAGE)
    assert "tasks restored: 1" in collect(f"{command} --sinks {sinks}")
    assert "in the mesh already" in collect(f"{command} --sinks {sinks}")
    sink.with_suffix(".jsonl").write_text("".join(f'{{"n": {n}}}\n' for n in range(2, 8)))
    collect(f"run {name} --context far")
    collect(f"task wait {name} --context far")
    assert collect.read_published(name) == list(rows)


def test_a_deleted_task_comes_back_and_so_does_a_copy(collect: CliRunner) -> None:
    collect.submit_task("yearly", 1, wait=False, schedule="0 0 1 1 *")
    before = format_timestamp(read_wall_ms())
    collect("backup drill")
    collect("task delete yearly --yes")
    collect("backup drill")
    assert "no such tasks" in collect(f"{RESTORE} --task yearly --yes", FAILED)
    collect(f"{RESTORE} --task yearly --at {before} --yes --prefix old-")
    collect(f"{RESTORE} --task yearly --at {before} --yes --resume")
    assert [collect.run_json(f"show {name}")["state"] for name in ("old-yearly", "yearly")] == [
        "paused",
        "scheduled",
    ]


def test_a_restore_to_an_earlier_time_keeps_later_revocations(collect: CliRunner) -> None:
    for name in ("leaked", "trusted"):
        Path(name).write_text(collect(f"access create {name} --role viewer"))
        collect(f"sites add {name} --address https://localhost:1")
    collect("backup drill")
    command = f"{RESTORE} --task none --context far --settings --yes --at {format_timestamp(read_wall_ms())}"
    collect("access revoke leaked")
    collect("sites revoke leaked --yes")
    collect("access create newcomer --role viewer")
    collect("backup drill")
    collect(f"{command} --sinks restored")
    collect("list --context far --token-file trusted")
    assert "revoked" in collect("list --context far --token-file leaked", FAILED)
    assert "newcomer" not in collect("access list --context far")
    states = [collect.run_json(f"sites show {name} --context far")["state"] for name in ("leaked", "trusted")]
    assert states == ["revoked", "invited"]

    collect("access revoke newcomer")
    collect("backup drill")
    shutil.copytree("backup", "damaged")
    max(Path("damaged").rglob("*.age")).write_bytes(b"")
    assert "may be valid again" in collect(command.replace("restore backup", "restore damaged"), PARTLY)


def test_mistakes_name_their_remedy(collect: CliRunner) -> None:
    collect("backup drill")
    Path("other").write_text(objects.generate_keys().identity)
    assert "another key" in collect("backup restore backup --identity other", FAILED)
    assert "collect backup key" in collect("backup restore backup --identity absent", USAGE)
    assert "with its zone" in collect(f"{RESTORE} --at 2026-01-01", USAGE)
    assert "later --at" in collect(f"{RESTORE} --at 9d", FAILED)
    assert "no backup" in collect("backup status --context far", FAILED)
    assert "this mesh already" in collect("task move any --to lab", USAGE)


def test_a_task_moves_there_and_back_and_collects_each_row_once(collect: CliRunner) -> None:
    collect.submit_task("moved", 3)
    for rows, here, there in ((6, "lab", "far"), (9, "far", "lab"), (12, "lab", "far")):
        collect(f"task move moved --context {here} --to {there}")
        collect(f"show moved --context {here}", FAILED)
        collect.write_rows("moved", rows)
        collect(f"run moved --context {there}")
        collect(f"task wait moved --context {there}")
        assert collect.read_published("moved") == list(range(rows))


def test_a_run_over_a_range_continues_in_the_other_mesh(collect: CliRunner) -> None:
    wanted = {"field": "n", "from": 0, "to": 10}
    collect.submit_task("ranged", 5000, mode="range", incremental=None, range=wanted)
    Path("task.json").write_text(
        Path("task.json").read_text().replace('"to": 10}', '"to": 5000}, "limits": {"rate": 20}')
    )
    collect("task set ranged rate=20")
    collect("submit task.json")
    collect("task move ranged --to far")
    collect("task set ranged rate=1000000 --context far")
    collect("task wait ranged --context far")
    assert collect.read_published("ranged") == list(range(5000))


def test_a_run_continues_when_its_task_moves_back(collect: CliRunner) -> None:
    collect.submit_task("back", 5000, wait=False, limits={"rate": 20})
    for here, there in (("lab", "far"), ("far", "lab"), ("lab", "far")):
        assert "cancelled" not in collect(f"task move back --context {here} --to {there}")
    collect("task set back rate=1000000 --context far")
    collect("task wait back --context far")
    assert collect.read_published("back") == list(range(5000))


def test_a_moved_run_keeps_its_definition_although_the_task_was_edited(collect: CliRunner) -> None:
    collect.submit_task("edited", 5000, wait=False, mode="full", incremental=None, limits={"rate": 20})
    block_until(lambda: (collect.run_json("show edited").get("run") or {}).get("records", {}).get("read"))
    (collect.root / "other.jsonl").write_text("".join(f'{{"n": {n}}}\n' for n in range(10_000, 15_000)))
    Path("task.json").write_text(Path("task.json").read_text().replace("edited.jsonl", "other.jsonl"))
    collect("task apply task.json --yes")
    collect("task move edited --to far")
    collect("task set edited rate=1000000 --context far")
    collect("task wait edited --context far")
    assert collect.read_published("edited") == list(range(5000))
    collect("run edited --context far --wait")
    assert collect.read_published("edited") == list(range(10_000, 15_000))


def test_a_move_replaces_no_task(collect: CliRunner) -> None:
    collect.submit_task("twice", 1, wait=False, schedule="0 0 1 1 *")
    collect("submit task.json --context far")
    assert "another task of this name" in collect("task move twice --to far", FAILED)
    assert collect.run_json("show twice")["state"] == "scheduled"

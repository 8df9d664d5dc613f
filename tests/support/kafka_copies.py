"""Runs `collect copy` between PostgreSQL and Kafka, and drops the replication slots that it leaves."""

import subprocess
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import run_copy
from tests.plugins.kafka import events
from tests.support.psql import run_psql

WORKLOAD, RECORDED = events.load_recording()
ONCE = ("--follow", "--keep-slot", "--set", "source.idle_timeout=0.1")


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


def copy(*arguments: str, code: int = 0) -> str:
    done: subprocess.CompletedProcess[str] = run_copy(*arguments)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def drop_slots(database: str) -> None:
    run_psql(
        database,
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = current_database()",
    )

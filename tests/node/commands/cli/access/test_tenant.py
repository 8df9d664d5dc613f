"""`collect tenant`, and the other commands with the token of a tenant."""

import json
from pathlib import Path

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, USAGE

Capture = pytest.CaptureFixture[str]
TASK = 'name = "yearly"\nschedule = "0 0 1 1 *"\n[source]\nplugin = "bench"\n[sink]\nplugin = "discard"\n'
pytestmark = pytest.mark.usefixtures("mesh")


@pytest.mark.costly
def test_a_tenant_is_created_used_and_changed(capsys: Capture) -> None:
    assert run_command(["tenant", "create", "team", "weight=3", "bytes_per_day=5GB", "roots=a", "tasks=1"]) == OK
    assert "0 of 5,000,000,000" in capsys.readouterr().out
    assert run_command(["tenant", "set", "team", "roots+=b", "bytes_per_day=none", "-o", "json"]) == OK
    assert json.loads(capsys.readouterr().out)["policy"] == {"weight": 3, "tasks": 1, "roots": ["a", "b"]}
    assert run_command(["access", "create", "anna", "--role", "admin", "--tenant", "team"]) == OK
    Path("token").write_text(capsys.readouterr().out)
    Path("task.toml").write_text(TASK)
    for command in (
        "task apply task.toml",
        "task apply task.toml",
        "task set yearly priority=9",
        "cluster",
        "tenant list",
        "access audit",
    ):
        assert run_command([*command.split(), "--token-file", "token"]) == OK
    out = capsys.readouterr().out
    assert "yearly: unchanged" in out
    assert "priority: 5 -> 9" in out.splitlines()[-1]
    assert run_command(["tenant", "set", "team", "tasks=none", "--token-file", "token"]) == FAILED
    assert run_command(["task", "delete", "yearly", "--yes", "--token-file", "token"]) == OK


def test_the_tokens_of_a_deleted_tenant_stay_invalid(capsys: Capture) -> None:
    assert run_command(["tenant", "create", "brief"]) == OK
    capsys.readouterr()
    assert run_command(["access", "create", "anna", "--role", "viewer", "--tenant", "brief"]) == OK
    Path("token").write_text(capsys.readouterr().out)
    assert run_command(["tenant", "delete", "brief", "--yes"]) == OK
    assert run_command(["tenant", "create", "brief"]) == OK
    assert run_command(["list", "--token-file", "token"]) == FAILED


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("tenant create x speed=3", USAGE, "one of the keys weight"),
        ("tenant create x storage=much", USAGE, "is not a size"),
        ("tenant create x networks=intranet", USAGE, "'intranet' is not a network"),
        ("tenant create x roots=default", USAGE, "the folders of all tenants"),
        ("tenant set nobody weight=2", FAILED, "there is no tenant 'nobody'"),
        ("access create x --role viewer --tenant nobody", FAILED, "collect tenant create nobody"),
        ("access create x --role viewer --tenant default", FAILED, "is not isolated"),
    ],
)
def test_invalid_arguments_are_explained(capsys: Capture, command: str, code: int, message: str) -> None:
    assert run_command(command.split()) == code
    assert message in capsys.readouterr().err


def test_the_settings_cannot_delete_a_tenant(capsys: Capture) -> None:
    assert run_command(["tenant", "create", "unset"]) == OK
    capsys.readouterr()
    assert run_command(["access", "create", "anna", "--role", "viewer", "--tenant", "unset"]) == OK
    Path("token").write_text(capsys.readouterr().out)
    assert run_command(["config", "unset", "tenants.unset"]) != OK
    assert "collect tenant delete unset" in capsys.readouterr().err
    assert run_command(["list", "--token-file", "token"]) == OK

"""`collect access`: a token is shown once, works as its role says, and ends when it is revoked."""

import json
from pathlib import Path

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, USAGE
from tests.node.running import RunningNode

Capture = pytest.CaptureFixture[str]


@pytest.mark.costly
def test_a_token_is_created_used_listed_and_revoked(mesh: RunningNode, capsys: Capture) -> None:
    assert run_command(["access", "create", "grafana", "--role", "viewer", "--expires", "30d"]) == OK
    token = capsys.readouterr().out
    Path("token").write_text(token)
    assert run_command(["list", "--token-file", "token"]) == OK
    assert run_command(["secrets", "delete", "X", "--token-file", "token"]) == FAILED
    assert "ask an admin for another with `collect access create NAME --role admin`" in capsys.readouterr().err
    assert run_command(["access", "list", "-o", "json"]) == OK
    out = capsys.readouterr().out
    (shown,) = [each for each in json.loads(out) if each["name"] == "grafana"]
    assert (shown["role"], shown["state"]) == ("viewer", "valid")
    assert shown["last_used_at"]
    assert token.strip() not in out
    assert run_command(["access", "revoke", "grafana"]) == OK
    assert run_command(["list", "--token-file", "token"]) == FAILED
    assert "the access token 'grafana' was revoked" in capsys.readouterr().err


def test_invalid_arguments_are_explained(mesh: RunningNode, capsys: Capture) -> None:
    assert run_command(["access", "create", "api.token", "--role", "viewer"]) == USAGE
    assert run_command(["access", "create", "x", "--role", "viewer", "--expires", "0s"]) == USAGE
    assert run_command(["access", "create", "x", "--role", "root"]) == USAGE
    assert run_command(["access", "revoke", "nobody"]) == FAILED
    err = capsys.readouterr().err
    assert "1 to 63 letters, digits or . _ @ -, but not api.token" in err
    assert "must be from 1s to 3650d" in err
    assert "`collect access list` names them" in err

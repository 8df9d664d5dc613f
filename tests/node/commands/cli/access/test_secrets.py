"""`collect secrets`: where the value comes from, and that it is never shown."""

import io
import subprocess
import sys

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, USAGE
from node.security.data_keys import load_secrets_cipher
from tests.node.running import RunningNode

CANARY = "canary-0b6e"
HOSTS = ("--host", "api.example.com", "--host", "*.example.org")

Capture = pytest.CaptureFixture[str]


def read_stored_secret(node: RunningNode, name: str) -> str:
    data = (node.app.config.node.data_dir / "secrets" / name).read_bytes()
    assert CANARY.encode() not in data
    return load_secrets_cipher(node.app.config).decrypt(data).decode()


def run_with_stdin(monkeypatch: pytest.MonkeyPatch, text: str, *argv: str) -> int:
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    return run_command(["secrets", *argv])


def test_a_piped_secret_is_stored_listed_and_deleted(
    mesh: RunningNode, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    assert run_with_stdin(monkeypatch, f"{CANARY}\n", "set", "PIPED", *HOSTS) == OK
    assert mesh.app.health.build_node_info().bindings["PIPED"] == ("api.example.com", "*.example.org")
    assert read_stored_secret(mesh, "PIPED") == CANARY
    assert run_command(["secrets", "list"]) == OK
    assert run_command(["secrets", "delete", "PIPED"]) == OK
    assert run_command(["secrets", "delete", "PIPED"]) == FAILED
    out, err = capsys.readouterr()
    assert "PIPED  api.example.com *.example.org  first" in out
    assert "`collect secrets list` names them" in err
    assert "warning" not in err
    assert CANARY not in out + err


def test_a_secret_for_any_host_is_warned_of(
    mesh: RunningNode, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    assert run_with_stdin(monkeypatch, CANARY, "set", "LOOSE") == OK
    assert "any task may send LOOSE to any host; bind it with --host" in capsys.readouterr().err
    assert run_command(["secrets", "delete", "LOOSE"]) == OK


def test_a_secret_that_is_too_short_to_mask_is_warned_of(
    mesh: RunningNode, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    assert run_with_stdin(monkeypatch, "x7q2z", "set", "SHORT", "--host", "api.example.com") == OK
    assert "SHORT has fewer than 8 characters, so it is not masked" in capsys.readouterr().err
    assert run_command(["secrets", "delete", "SHORT"]) == OK


def test_invalid_arguments_are_explained_without_the_value(
    mesh: RunningNode, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    assert run_with_stdin(monkeypatch, "\n", "set", "EMPTY") == USAGE
    assert run_with_stdin(monkeypatch, CANARY, "set", "A", "--host", "https://api.example.com/v1") == USAGE
    assert run_with_stdin(monkeypatch, CANARY, "set", "A.hosts") == USAGE
    err = capsys.readouterr().err
    assert "the value is empty" in err
    assert "without scheme, port and path" in err
    assert "is not a valid name for a secret" in err
    assert CANARY not in err


@pytest.mark.costly
def test_a_typed_value_is_not_shown(mesh: RunningNode) -> None:
    command = [
        sys.executable,
        "-c",
        "from node.commands.cli.app import run_command; run_command()",
        "secrets",
        "set",
        "TYPED",
        *HOSTS,
    ]
    terminal = [sys.executable, "-c", f"import pty; pty.spawn({command})"]
    with subprocess.Popen(terminal, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        shown = b""
        while not shown.endswith(b"Value of TYPED: "):
            shown += process.stdout.read(1) or pytest.fail(shown.decode())
        process.stdin.write(f"{CANARY}\n".encode())
        process.stdin.flush()
        shown += process.stdout.read()
    assert b"stored" in shown
    assert CANARY.encode() not in shown
    assert read_stored_secret(mesh, "TYPED") == CANARY

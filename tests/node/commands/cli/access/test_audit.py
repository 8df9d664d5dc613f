"""`collect access audit`: who did what, and whether the log was changed."""

import json

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, USAGE
from tests.node.running import RunningNode

Capture = pytest.CaptureFixture[str]


def test_audit_lists_entries_and_detects_a_changed_log(mesh: RunningNode, capsys: Capture) -> None:
    assert run_command(["access", "create", "audited", "--role", "viewer"]) == OK
    capsys.readouterr()
    assert run_command(["access", "audit", "--on", "audited", "--since", "1h"]) == OK
    assert "api.token  127.0.0.1  create_access_token  /v1/access-tokens/audited" in capsys.readouterr().out
    assert run_command(["--url", mesh.url, "access", "audit", "--who", "nobody", "-o", "json"]) == OK
    assert json.loads(capsys.readouterr().out) == {"entries": [], "missing": {}}
    assert run_command(["access", "audit", "--since", "soon"]) == USAGE
    assert run_command(["access", "audit", "verify"]) == OK
    assert "sound" in capsys.readouterr().out
    path = next((mesh.app.config.node.data_dir / "audit").iterdir())
    true = path.read_bytes()
    try:
        path.write_bytes(true.replace(b"audited", b"another", 1))
        assert run_command(["access", "audit", "verify"]) == FAILED
        assert "was changed" in capsys.readouterr().out
    finally:
        path.write_bytes(true)


@pytest.mark.costly
def test_an_export_has_each_entry_once(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.commands.cli.access.audit.PAGE_SIZE", 3)
    for number in range(8):
        # Refused requests would not do: the log limits their rate, and other tests share the node.
        assert run_command(["access", "create", f"paged-{number}", "--role", "viewer"]) == OK
    capsys.readouterr()

    assert run_command(["access", "audit", "--on", "paged-", "--limit", "0", "-o", "jsonl"]) == OK
    assert "".join(json.loads(line)["on"][-1] for line in capsys.readouterr().out.splitlines()) == "01234567"

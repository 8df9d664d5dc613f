"""`collect audit`: who did what, and whether the log was changed."""

import json

import pytest

from node.cli.app import run
from node.cli.failures import FAILED, OK, USAGE
from tests.node.running import RunningNode

Capture = pytest.CaptureFixture[str]


def test_it_shows_and_verifies(mesh: RunningNode, capsys: Capture) -> None:
    assert run(["access", "create", "audited", "--role", "viewer"]) == OK
    capsys.readouterr()
    assert run(["audit", "--on", "audited", "--since", "1h"]) == OK
    assert "api.token  127.0.0.1  create_access_token  /v1/access-tokens/audited" in capsys.readouterr().out
    assert run(["--url", mesh.url, "audit", "--who", "nobody", "-o", "json"]) == OK
    assert json.loads(capsys.readouterr().out) == {"entries": [], "missing": {}}
    assert run(["audit", "--since", "soon"]) == USAGE
    assert run(["audit", "verify"]) == OK
    assert "sound" in capsys.readouterr().out
    path = next((mesh.app.config.node.data_dir / "audit").iterdir())
    true = path.read_bytes()
    try:
        path.write_bytes(true.replace(b"audited", b"another", 1))
        assert run(["audit", "verify"]) == FAILED
        assert "was changed" in capsys.readouterr().out
    finally:
        path.write_bytes(true)


def test_an_export_has_each_entry_once(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.cli.audit.PAGE", 3)
    for number in range(8):
        run(["access", "revoke", f"paged-{number}"])
    assert run(["audit", "--on", "paged-", "--limit", "0", "-o", "jsonl"]) == OK
    assert "".join(json.loads(line)["on"][-1] for line in capsys.readouterr().out.splitlines()) == "01234567"

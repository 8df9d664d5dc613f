"""`collect logs`, with a real program on a node other than the one that is asked."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from collect_node.schema.tasks import LogEntry
from node.commands.cli.tasks.logs import LogPrinter
from tests.node.running import RunningNode, get_join_token, wait_until_ready
from tests.support.command_line import Capture, make_copy_spec, run_cli, write_spec, write_task

PROGRAM = """
echo "starting with $(cat "$COLLECT_CONFIG_FILE")" >&2
[ -e tried ] || { touch tried; echo "ERROR the server is busy" >&2; exit 3; }
seq 5000 >&2
echo '{"id": 1}'
"""


@pytest.mark.slow
def test_the_log_has_retries_and_the_output_of_a_program_on_another_node(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_KEY", "very-secret")
    (tmp_path / "program.sh").write_text(PROGRAM)
    (folder := tmp_path / "far").mkdir()
    (folder / "node.toml").write_text(f'exec.programs.flaky = ["/bin/sh", "{tmp_path}/program.sh"]')
    with (
        closing(RunningNode(tmp_path, "asked")) as asked,
        closing(RunningNode(folder, "far", join=get_join_token(asked.app))) as far,
    ):
        asked.run(wait_until_ready(asked.app, far.app))
        source = {"plugin": "exec", "program": "flaky", "config": {"key": {"secret": "KEY"}}}
        run_cli(capsys, "submit", write_task("flaky", source=source), "--wait", "--url", far.url)
        out = run_cli(capsys, "logs", "flaky", "--url", asked.url)[0]
        errors = json.loads(run_cli(capsys, "logs", "flaky", "--level", "error", "-o", "json", "--url", asked.url)[0])
    expected = ["submitted", "began", "[far] flaky: starting with", "is busy", "attempt 1", "flaky: 7\n", "too fast"]
    positions = [out.index(text) for text in (*expected, "flaky: 5000\n", "ended: succeeded, 1 row\n")]
    assert positions == sorted(positions)
    assert "very-secret" not in out
    assert [entry["node"] for entry in errors] == ["far", "far"]


@pytest.mark.costly
def test_a_tenant_reads_only_its_own_logs_and_names(mesh: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_spec(make_copy_spec(mesh, "ledger", '{"n":1}\nbroken\n')), "--wait", code=3)
    assert "1 dead letter in source" in run_cli(capsys, "logs", "ledger")[0]
    assert "ended: partial" in run_cli(capsys, "logs", "ledger", "--tail", "1")[0].splitlines()[0]
    assert "did you mean 'ledger'?" in run_cli(capsys, "logs", "ledgre", code=1)[1]
    task = json.loads(run_cli(capsys, "show", "ledger", "-o", "json")[0])["id"]
    run_cli(capsys, "tenant", "create", "readers")
    Path("token").write_text(run_cli(capsys, "access", "create", "eve", "--role", "viewer", "--tenant", "readers")[0])
    for ref in (task, "ledger", "ledgre"):
        out, err = run_cli(capsys, "logs", ref, "--token-file", "token", code=1)
        assert not out
        assert "did you mean" not in err


def test_following_prints_each_entry_once(capsys: Capture) -> None:
    printer, twice, late = LogPrinter("info", 1, "table"), LogEntry("2", "twice"), LogEntry("1", "slow clock")
    silent = LogEntry("", "node b does not answer", "warning")
    for entries in ([LogEntry("0", "old"), twice], [twice, twice], [silent], [silent], [late, twice, twice]):
        printer.print_new_entries(entries)
    out, err = capsys.readouterr()
    assert [line.split(maxsplit=2)[2] for line in out.splitlines()] == ["twice", "twice", "slow clock"]
    assert err == "warning: node b does not answer\n"

"""`copy` runs the real command in a child process."""

import json
import pickle
import signal
import subprocess
import sys
from pathlib import Path
from typing import get_type_hints

import psutil
import pytest

from collect_node import CopyFailed, InvalidInput, NotInstalled, copy
from node.commands.cli.copy.command import copy_data
from tests.support.waiting import NEVER, block_until

pytestmark = pytest.mark.slow
SLOW_COPY = """
from collect_node import copy
copy("in.csv", "out.jsonl", set={"limits.rate": 20, "limits.batch_records": 5, "source.null": ["canary"]})
"""


@pytest.fixture(autouse=True)
def _surroundings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("in.csv").write_text("id\n" + "".join(f"{n}\n" for n in range(20 * NEVER)))


def test_each_option_of_the_command_is_a_keyword() -> None:
    renamed = {"sink_format": "format", "settings": "set", "output": "check", "quiet": "progress"}
    assert {renamed.get(name, name) for name in get_type_hints(copy_data)} <= set(get_type_hints(copy))


def test_the_result_has_the_counts() -> None:
    Path("-in.txt").write_text("id;word\n1;é\n2;b\n")
    options = {"source.delimiter": ";", "transform": [{"plugin": "fields", "drop": ["id"]}]}
    result = copy(Path("-in.txt"), "out.jsonl", source_format="csv", set=options)
    assert (result.state, result.rows) == ("succeeded", 2)
    assert [json.loads(line) for line in Path("out.jsonl").read_text().splitlines()] == [{"word": "é"}, {"word": "b"}]


def test_failures_are_exceptions_with_their_cause() -> None:
    with pytest.raises(CopyFailed, match=r"127\.0\.0\.1") as failed:
        copy("postgresql://me:canary@127.0.0.1:1/shop", "lake/", table="orders")
    error = pickle.loads(pickle.dumps(failed.value))
    assert (error.code, error.result, str(error)) == (failed.value.code, failed.value.result, str(failed.value))
    assert "canary" not in str(error)
    Path("bad.jsonl").write_text('{"n":1}\nbroken\n')
    with pytest.raises(CopyFailed, match="1 rejected") as partial:
        copy("bad.jsonl", "out.jsonl")
    assert (partial.value.code, partial.value.result.rows) == ("dead-letters", 1)
    with pytest.raises(InvalidInput):
        copy("in.csv", "-")
    with pytest.raises(NotInstalled, match="/absent"):
        copy("in.csv", "out.csv", executable="/absent")


def test_a_timeout_stops_the_copy() -> None:
    result = copy("in.csv", "out.jsonl", set={"limits.rate": 20}, timeout=0.1, check=False)
    assert result.error
    assert (result.state, result.error.code) == ("failed", "timeout")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_the_child_hides_its_arguments_and_ends_with_its_caller(number: int) -> None:
    with subprocess.Popen([sys.executable, "-c", SLOW_COPY], stderr=subprocess.DEVNULL) as caller:
        block_until(lambda: list(Path("state").glob("collect/**/*.log")) or caller.poll())
        children = psutil.Process(caller.pid).children(recursive=True)
        assert children
        assert "canary" not in str([(child.cmdline(), child.environ()) for child in children])
        caller.send_signal(number)

    def is_gone(child: psutil.Process) -> bool:
        try:
            return child.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    block_until(lambda: all(map(is_gone, children)))
    assert not Path("out.jsonl").exists()

"""`collect config`, with a real node."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, USAGE
from node.execution.host.plugin_calls import PluginSettings
from tests.node.running import RunningNode
from tests.support.waiting import wait_until

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _defaults_again(mesh: RunningNode, capsys: Capture) -> Iterator[None]:
    revision = run_config(capsys, "list")["revision"]
    yield
    run_config(capsys, "rollback", str(revision))


def run_config(capsys: Capture, *words: str) -> Any:
    capsys.readouterr()
    assert run_command(["config", *words, "-o", "json"]) == OK
    return json.loads(capsys.readouterr().out)


def test_a_setting_takes_effect_and_is_rolled_back(mesh: RunningNode, capsys: Capture) -> None:
    executor = mesh.app.core.executor
    first = run_config(capsys, "set", "limits.concurrency", "5")["revision"]
    assert executor.concurrency == 5
    run_config(capsys, "set", "limits.concurrency.first=3", 'tasks.retry={delay = "2m"}')
    assert (executor.concurrency, mesh.app.core.scheduler.default_retry.delay) == (3, 120)
    assert run_config(capsys, "get", "tasks.retry")["value"] == {"delay": "2m"}
    assert len(run_config(capsys, "rollback", str(first), "--plan")["changes"]) == 2
    assert executor.concurrency == 3
    run_config(capsys, "rollback", str(first))
    assert executor.concurrency == 5
    run_config(capsys, "unset", "limits.concurrency")
    assert executor.concurrency == mesh.app.config.resources.concurrency
    history = run_config(capsys, "history", "limits.concurrency")
    assert [each["changes"][0]["after"] for each in history[:2]] == [None, 5]
    assert run_command(["config", "list"]) == OK
    assert f"revision {first + 3}: 1 of " in capsys.readouterr().out


def test_a_temporary_setting_expires(mesh: RunningNode, capsys: Capture) -> None:
    run_config(capsys, "set", "limits.concurrency", "5")
    assert run_config(capsys, "set", "limits.concurrency", "2", "--for", "1s")["changes"][0]["after"] == 2
    mesh.run(wait_until(lambda: mesh.app.core.executor.concurrency == 5, "the value before is back"))


def test_a_plugin_is_notified_of_its_own_settings(mesh: RunningNode, capsys: Capture) -> None:
    values = PluginSettings(mesh.app.driver.rpc.call_local, "mail").watch("folder")

    async def next_value() -> Any:
        return await anext(values)

    assert mesh.run(next_value()) is None
    run_config(capsys, "set", "plugins.mail.folder=inbox", "plugins.other.folder=spam")
    assert mesh.run(next_value()) == "inbox"


def test_the_memory_of_workers_is_lowered_but_not_raised(mesh: RunningNode, capsys: Capture) -> None:
    runner: Any = mesh.app.driver._runner
    for text, most in (("256MiB", 256 << 20), ("100TiB", mesh.app.config.resources.worker_memory)):
        run_config(capsys, "set", "limits.worker_memory", text)
        assert runner.memory.worker_limit == most


def test_submits_are_refused_with_the_reason(capsys: Capture) -> None:
    Path("task.toml").write_text('source.plugin = "bench"\nsink.plugin = "discard"')
    run_config(capsys, "set", "tasks.refuse", "we move the database")
    assert run_command(["submit", "task.toml"]) == FAILED
    assert "we move the database" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("wrong", "code", "message"),
    [
        ("limits.concurency=1", USAGE, "did you mean 'limits.concurrency'?"),
        ("log.level=debug", USAGE, "is a key of node.toml"),
        ("limits.concurrency.x=0", USAGE, "= 0: expected int >= 1"),
        ('tasks.retry={delay = "soon"}', USAGE, "/tasks.retry/delay"),
        ("tasks.retry={delay = 5s}", USAGE, "put text in double quotes"),
        pytest.param("tasks.refuse=" + "x" * 50_000, USAGE, "use shorter values", id="large"),
        ("--if-revision=999999", FAILED, "not at 999999"),
    ],
)
def test_one_mistake_refuses_the_whole_change(wrong: str, code: int, message: str, capsys: Capture) -> None:
    assert run_command(["config", "set", "limits.concurrency=7", wrong]) == code
    assert message in capsys.readouterr().err
    assert run_config(capsys, "get", "limits.concurrency")["value"] is None

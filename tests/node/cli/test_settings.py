"""`collect config`, with a real node."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.cli.app import run
from node.cli.failures import FAILED, OK, USAGE
from node.execution.plugin_calls import PluginSettings
from tests.node.running import RunningNode
from tests.node.transport.kit import until

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _defaults_again(mesh: RunningNode, capsys: Capture) -> Iterator[None]:
    revision = config(capsys, "list")["revision"]
    yield
    config(capsys, "rollback", str(revision))


def config(capsys: Capture, *words: str) -> Any:
    capsys.readouterr()
    assert run(["config", *words, "-o", "json"]) == OK
    return json.loads(capsys.readouterr().out)


def test_a_setting_takes_effect_and_is_rolled_back(mesh: RunningNode, capsys: Capture) -> None:
    executor = mesh.app.core.executor
    first = config(capsys, "set", "limits.concurrency", "5")["revision"]
    assert executor.concurrency == 5
    config(capsys, "set", "limits.concurrency.first=3", 'tasks.retry={delay = "2m"}')
    assert (executor.concurrency, mesh.app.core.table.default_retry.delay) == (3, 120)
    assert config(capsys, "get", "tasks.retry")["value"] == {"delay": "2m"}
    assert len(config(capsys, "rollback", str(first), "--plan")["changes"]) == 2
    assert executor.concurrency == 3
    config(capsys, "rollback", str(first))
    assert executor.concurrency == 5
    config(capsys, "unset", "limits.concurrency")
    assert executor.concurrency == 64
    history = config(capsys, "history", "limits.concurrency")
    assert [each["changes"][0]["after"] for each in history[:2]] == [None, 5]
    assert run(["config", "list"]) == OK
    assert f"revision {first + 3}: 1 of " in capsys.readouterr().out


def test_a_change_for_some_time_undoes_itself(mesh: RunningNode, capsys: Capture) -> None:
    config(capsys, "set", "limits.concurrency", "5")
    assert config(capsys, "set", "limits.concurrency", "2", "--for", "1s")["changes"][0]["after"] == 2
    mesh.run(until(lambda: mesh.app.core.executor.concurrency == 5, "the value before is back"))


def test_a_plugin_hears_of_its_own_settings(mesh: RunningNode, capsys: Capture) -> None:
    values = PluginSettings(mesh.app.driver.rpc.call_here, "mail").watch("folder")

    async def heard() -> Any:
        return await anext(values)

    assert mesh.run(heard()) is None
    config(capsys, "set", "plugins.mail.folder=inbox", "plugins.other.folder=spam")
    assert mesh.run(heard()) == "inbox"


def test_the_memory_of_workers_is_lowered_but_not_raised(mesh: RunningNode, capsys: Capture) -> None:
    runner: Any = mesh.app.driver._jobs
    for text, most in (("256MiB", 256 << 20), ("100TiB", mesh.app.config.resources.worker_memory)):
        config(capsys, "set", "limits.worker_memory", text)
        assert runner.memory.of_worker == most


def test_submits_are_refused_with_the_reason(capsys: Capture) -> None:
    Path("task.toml").write_text('source.plugin = "bench"\nsink.plugin = "discard"')
    config(capsys, "set", "tasks.refuse", "we move the database")
    assert run(["submit", "task.toml"]) == FAILED
    assert "we move the database" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("wrong", "code", "said"),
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
def test_one_mistake_refuses_the_whole_change(wrong: str, code: int, said: str, capsys: Capture) -> None:
    assert run(["config", "set", "limits.concurrency=7", wrong]) == code
    assert said in capsys.readouterr().err
    assert config(capsys, "get", "limits.concurrency")["value"] is None

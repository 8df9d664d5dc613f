"""Text from the author of a task is evaluated in a worker, and a task that keeps hanging its worker is quarantined."""

import asyncio
import fnmatch
import functools
import re
from collections.abc import Callable
from encodings import punycode
from typing import Any

import pytest
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from node.commands.cli.app import run_command
from tests.node.running import RunningNode, wait_for_task
from tests.node.services.alerts.inbox import configure_alerts, wait_for_alert
from tests.node.services.tenants.conftest import SMALL_TASK
from tests.scenarios.mesh import wait_until

LONG_HOST = "".join(map(chr, range(0x4E00, 0x4E00 + 300)))


@pytest.mark.parametrize(("name", "more"), [("once", {}), ("often", {"schedule": "every 2s"})])
@pytest.mark.slow
@pytest.mark.campaign
async def test_a_pattern_that_backtracks_stops_its_task_until_it_is_corrected(
    node: RunningNode,
    owner: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    name: str,
    more: dict[str, Any],
) -> None:
    async def command(*words: str) -> str:
        capsys.readouterr()
        assert await asyncio.to_thread(run_command, list(words)) == 0
        return capsys.readouterr().out

    async def apply(pattern: str) -> None:
        source = {"plugin": "lines", "path": "greedy.log", "pattern": pattern}
        task = {**SMALL_TASK, "name": name, "source": source, "retry": {"delay": "10ms"}, **more}
        (node.root / "greedy.json").write_bytes(encode(task))
        await command("task", "apply", str(node.root / "greedy.json"), "--yes")

    async def is_paused() -> bool:
        return (await owner.get_task(name)).state == "paused"

    async def has_failed() -> bool:
        return (await owner.get_task(name)).state == "failed"

    async def has_succeeded() -> bool:
        return any(run.state == "succeeded" and run.records.written == 1 for run in await owner.list_runs(name))

    monkeypatch.setattr("node.execution.workers.watchdog.HANG_CPU", 2.0)
    monkeypatch.setenv("COLLECT_URL", node.url)
    await configure_alerts(owner, {"wait": 0})
    (node.root / "greedy.log").write_text("a" * 99 + "!\n")
    await apply("(?P<word>(a+)+)")
    if "schedule" not in more:  # no later run would crash a worker again, so it needs no quarantine
        await wait_until(has_failed, "the task has failed", 180)
        assert "hung or crashed its worker" in await command("show", name)
        await apply("(?P<word>a+)!")
        await command("task", "retry", name)
        await wait_until(has_succeeded, "the corrected task has run", 120)
        assert (await owner.get_task(name)).next_run_at is None
        return

    await wait_until(is_paused, "the task is quarantined", 180)
    assert "collect task resume" in (await wait_for_alert(owner, "quarantined")).examples[0].text
    for words in (["show", name], ["why", name], ["list", "--name", name]):
        assert "quarantined" in await command(*words)

    await apply("(?P<word>a+)!")
    assert await is_paused()
    await command("task", "resume", name)
    await wait_until(has_succeeded, "the corrected task has run", 120)
    assert (await owner.get_task(name)).next_run_at is not None
    await command("task", "cancel", name)


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ({"plugin": "http", "url": "https://example.org", "records": "[@,@]|" * 1000 + "@"}, "longer than"),
        ({"plugin": "http", "url": "https://example.org", "records": "(" * 2000 + "@"}, "nested too deeply"),
        ({"plugin": "http", "url": "https://example.org", "formats": {"a": "%a" * 9999}}, "longer than"),
        ({"plugin": "lines", "path": "a", "pattern": "(" * 9999}, "not a regular expression"),
        ({"plugin": "lines", "path": "a", "pattern": "a{99999999999999999999}"}, "not a regular expression"),
        ({"plugin": "crawl", "urls": ["https://example.org"], "fields": {"a": ":has(" * 99}}, "parentheses"),
        ({"plugin": "lines", "path": "a", "pattern": "(" * 99_999}, "shorten its options"),
    ],
)
async def test_text_that_is_expensive_to_compile_is_refused(
    owner: AsyncClient, source: dict[str, Any], error: str
) -> None:
    with pytest.raises(ProblemError) as refused:
        await owner.submit_task({**SMALL_TASK, "source": source})
    assert error in str(refused.value.problem)


@pytest.mark.parametrize(
    "source",
    [
        {"plugin": "http", "url": f"https://{LONG_HOST}/"},
        {"plugin": "csv", "path": f"https://{LONG_HOST}/"},
        {"plugin": "crawl", "urls": [f"//{LONG_HOST}/"]},
        {"plugin": "redis", "url": f"redis://{LONG_HOST}/"},
    ],
)
async def test_a_long_international_host_is_refused_before_it_is_encoded(
    owner: AsyncClient, monkeypatch: pytest.MonkeyPatch, source: dict[str, Any]
) -> None:
    """Punycode takes quadratic time: minutes for a host that fits into a task."""
    encoded: list[str] = []

    def record(text: str, _extended: object) -> list[int]:
        encoded.append(text)
        return []

    monkeypatch.setattr(punycode, "insertion_unsort", record)
    with pytest.raises(ProblemError) as refused:
        await owner.submit_task({**SMALL_TASK, "source": source})
    assert "must name a host" in str(refused.value.problem)
    assert not encoded


async def test_a_submit_neither_compiles_nor_evaluates_patterns(
    node: RunningNode, owner: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    used: list[str] = []

    def record(call: Callable[..., Any], text: Any, *more: Any, **named: Any) -> Any:
        used.append(str(text))
        return call(text, *more, **named)

    for module, name in ((re, "compile"), (fnmatch, "translate")):
        monkeypatch.setattr(module, name, functools.partial(record, getattr(module, name)))
    (node.root / "marked1.log").write_text("marked\n")
    source = {"plugin": "lines", "path": "marked[0-9].*", "pattern": "(?P<marked>.*)"}
    transform = [
        {"plugin": "fields", "types": {"day": "date"}, "formats": {"day": "marked %d.%m.%Y"}, "optional": ["day"]}
    ]
    ended = await wait_for_task(
        owner, (await owner.submit_task({**SMALL_TASK, "source": source, "transform": transform})).id
    )
    assert (ended.state, ended.run and ended.run.records.written) == ("succeeded", 1)
    assert not [text for text in used if "marked" in text]

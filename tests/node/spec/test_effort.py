"""The effort of checking a task is bounded, and ordinary large tasks pass."""

import asyncio
import contextlib
import importlib
import re
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from node.spec import check
from node.spec.check import SpecChecker
from node.spec.connector_config import parse_manifest_options
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from node.spec.streams import list_changed_rules
from node.spec.toml import parse_toml
from node.startup.app import NodeApp
from plugins.catalog.registry import Registry
from tests.node.running import make_local_config, wait_until_ready

REGISTRY = Registry.from_entry_points()
CONTEXT = SpecContext(roots={}, secrets=frozenset(), programs=frozenset(), nodes=frozenset(), voters=1)
DATABASE_TASK: dict[str, Any] = {
    "source": {"plugin": "sql", "url": "postgresql://me@source/shop"},
    "sink": {"plugin": "sql", "url": "postgresql://me@sink/shop", "table": "{stream}"},
}


def test_a_slow_check_is_interrupted_even_if_it_handles_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    def match_pattern() -> None:
        for _ in range(2):
            with contextlib.suppress(BaseException):
                re.fullmatch("(a+)+", "a" * 99 + "!")

    monkeypatch.setattr(check, "MAX_CPU_SECONDS", 0.01)
    with pytest.raises(InvalidSpec, match="CPU time"):
        check.limit_effort(match_pattern)
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)


@pytest.mark.costly
def test_the_import_of_a_plugin_does_not_count(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    code = "import time\nend = time.thread_time() + 0.3\nwhile time.thread_time() < end: sum(range(9999))"
    (tmp_path / "slow_to_import.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(check, "MAX_CPU_SECONDS", 0.15)
    assert check.limit_effort(lambda: importlib.import_module("slow_to_import")).end


async def test_other_work_runs_between_slow_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[str] = []

    def check_slowly() -> None:
        events.append("check")
        asyncio.get_running_loop().call_soon(events.append, "other")
        time.sleep(0.2)

    monkeypatch.setattr(check, "BURST_SECONDS", 0)
    queue = check.CheckQueue()
    await asyncio.gather(queue.run_check(check_slowly), queue.run_check(check_slowly))
    assert events[:3] == ["check", "other", "check"]


@pytest.mark.parametrize("form", ["{} = 1", "[[ {} ]]", "x = {{ y = 1, {} = 1 }}"])
def test_a_toml_key_has_few_parts(form: str) -> None:
    parts = """a."b\\"" . 'c'."""
    assert parse_toml(form.format(parts * 30 + "z").encode())
    with pytest.raises(ValueError, match="at most 100 parts"):
        parse_toml(form.format(parts * 40 + "z").encode())


@pytest.mark.costly
@pytest.mark.parametrize("merge", ["<<", "!!merge m"])
@pytest.mark.parametrize(("count", "keys"), [(2, 500), (500, 0)])
def test_the_merges_of_a_manifest_are_counted(merge: str, count: int, keys: int) -> None:
    shared = ", ".join(f"k{n}: 1" for n in range(500))
    manifest = f"a: &a {{{shared}}}\nspec:\n connection_specification:\n  {merge}: [{'*a, ' * count}]"
    assert len(parse_manifest_options(manifest.encode())) == keys


@pytest.mark.parametrize(
    ("part", "remedy"),
    [
        ({"streams": {f"table_{n}_*": {"skip": True} for n in range(1000)}}, "use fewer patterns"),
        ({"schedule": "0-59," * 999 + "0 * * * *"}, "use ranges and steps"),
    ],
)
def test_text_that_nodes_evaluate_repeatedly_is_short(part: dict[str, Any], remedy: str) -> None:
    with pytest.raises(InvalidSpec, match=remedy):
        SpecChecker(REGISTRY, CONTEXT).check_task_object(DATABASE_TASK | part)


def test_plain_names_are_neither_limited_nor_matched_in_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("plugins.shared.tables.names.fnmatchcase")
    rules = {f"table_{n}": {"key": ["id"]} for n in range(1000)}
    checker = SpecChecker(REGISTRY, CONTEXT)
    before = checker.check_task_object(DATABASE_TASK | {"streams": rules})
    after = checker.check_task_object(DATABASE_TASK | {"streams": rules | {"table_7": {"key": ["code"]}}})
    assert list_changed_rules(before.spec, after.spec, REGISTRY) == ["table_7"]


@pytest.mark.costly
async def test_each_route_that_takes_a_task_limits_its_check(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    task = {"name": "a", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
    fields = {"compute": {f"c{n}": "x" for n in range(1500)}, "mask": {f"m{n}": "redact" for n in range(1500)}}
    slow = task | {"transform": [{"plugin": "fields", **fields}]}
    app = NodeApp(make_local_config(tmp_path, "first"))  # in the main thread, as in a process of its own
    await app.start()
    try:
        await wait_until_ready(app)
        async with AsyncClient([app.url]) as client:
            await client.submit_task(task)
            monkeypatch.setattr(check, "MAX_CPU_SECONDS", 0.01)
            for route in ("POST ", "POST /plan", "POST /try", "POST /a/plan", "PUT /a"):
                method, path = route.split(" ")
                with pytest.raises(ProblemError, match="CPU time"):
                    await client.request(method, f"/v1/tasks{path}", dict[str, Any], json=slow)
            assert "CPU time" in str((await client.submit_bulk(encode(slow))).rejected)
    finally:
        await app.stop(leave=False)

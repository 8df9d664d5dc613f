"""No input is run as code: neither request bodies, nor task files, nor plugin names."""

import itertools
import pickle
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession

from node.commands.terminal.failures import CommandError
from node.commands.terminal.spec_files import read_specs
from node.spec.check import SpecChecker
from node.spec.problems import InvalidSpec
from tests.fuzz.targets import TARGETS
from tests.node.core.harness import CoreHarness
from tests.node.fake_plugins import make_spec_context, registry
from tests.node.host import get_server_url, open_host, serve_services

HOSTILE_PLUGIN_NAMES = [
    "os:system", "plugins.files.formats.csv:CsvSource", "collect_node.sources", "file.__class__", "../file",
    "/usr/bin/env", "__import__('os')", "file\x00", "{0.__class__}", "file[extra]", "builtins", "",
]  # fmt: skip
PLACEHOLDERS = ["{x.__class__.__mro__}", "{{ 7 * 7 }}", "${PATH}", "%(path)s"]
TEMPLATES = [
    *PLACEHOLDERS,
    "$(touch x)",
    "`touch x`",
    "!!python/name:os",
]


class PickleCanary:
    """Pickled, it makes a file when it is loaded."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return Path.touch, (self._path,)


def make_canary_bodies(path: Path) -> list[bytes]:
    """Bodies that make the file if they are taken for code."""
    pickled = [pickle.dumps(PickleCanary(path), protocol) for protocol in (0, 2, 5)]
    return [*pickled, f"!!python/object/apply:os.system ['touch {path}']".encode()]


def test_the_canary_works(tmp_path: Path) -> None:
    for body in make_canary_bodies(tmp_path / "canary")[:3]:
        pickle.loads(body)
        (tmp_path / "canary").unlink()


@pytest.mark.parametrize("target", TARGETS)
def test_no_decoder_runs_its_input(target: str, tmp_path: Path) -> None:
    for body in make_canary_bodies(tmp_path / "canary"):
        TARGETS[target](body)
    assert not (tmp_path / "canary").exists()


async def test_no_request_runs_its_body(tmp_path: Path) -> None:
    kinds = ("application/json", "application/x-ndjson", "application/octet-stream", "application/x-yaml")
    paths = ("/v1/tasks", "/v1/tasks/bulk", "/v1/tasks/x/pause", "/v1/join-tokens")
    harness = CoreHarness()
    harness.set_members()
    async with (
        open_host(harness, tmp_path) as host,
        serve_services(host) as server,
        ClientSession(get_server_url(server)) as http,
    ):
        for body, path, kind in itertools.product(make_canary_bodies(tmp_path / "canary"), paths, kinds):
            async with http.post(path, data=body, headers={"Content-Type": kind}) as answer:
                text = await answer.text()
                assert answer.status in (200, 400, 404, 405, 415, 422), (path, kind, text)
    assert not (tmp_path / "canary").exists()


@pytest.mark.parametrize("suffix", ["yaml", "yml", "json", "toml", "txt"])
def test_no_task_file_is_run(suffix: str, tmp_path: Path) -> None:
    for body in make_canary_bodies(tmp_path / "canary"):
        file = tmp_path / f"task.{suffix}"
        file.write_bytes(body)
        with pytest.raises(CommandError):
            read_specs(str(file))
    assert not (tmp_path / "canary").exists()


@pytest.mark.parametrize("name", HOSTILE_PLUGIN_NAMES)
@pytest.mark.parametrize("place", ["source", "sink", "transform"])
def test_a_plugin_is_a_name_that_is_installed(name: str, place: str) -> None:
    task: dict[str, Any] = {"source": {"plugin": "files", "path": "x"}, "sink": {"plugin": "log"}}
    task[place] = [{"plugin": name}] if place == "transform" else {"plugin": name, "path": "x"}
    with pytest.raises(InvalidSpec) as refused:
        SpecChecker(registry(), make_spec_context()).check_task_object(task)
    assert any(item.pointer.startswith(f"/{place}") for item in refused.value.items)


@pytest.mark.parametrize("text", TEMPLATES)
def test_template_syntax_in_an_option_is_not_expanded(text: str) -> None:
    task = {"source": {"plugin": "files", "path": text}, "sink": {"plugin": "log"}}
    checker = SpecChecker(registry(), make_spec_context())
    if text in PLACEHOLDERS:
        with pytest.raises(InvalidSpec, match=f"has the placeholder {re.escape(text)}, which is not filled in"):
            checker.check_task_object(task)
    else:
        assert msgspec.json.decode(checker.check_task_object(task).data)["source"]["path"] == text

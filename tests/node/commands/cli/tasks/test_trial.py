"""`collect try` with real sources, and without a node."""

import json
import threading
from collections.abc import AsyncGenerator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from collect_node._plugin.options import Secret
from collect_node.plugin import Batch, PluginContext, PluginOptions, Record, RecordError, RecordSource, Transform
from node.commands.cli.app import run_command
from plugins.catalog.registry import Registry
from plugins.starter.source import StarterSource

TASK = """
name = "towns"
[source]
plugin = "csv"
path = "towns.csv"
[sink]
plugin = "jsonl"
path = "out/towns"
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "towns.csv").write_text("id,town\n1,Ulm\n2,Bonn\n3\n")
    (tmp_path / "towns.toml").write_text(TASK)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_first_records_are_shown_and_nothing_is_written(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = sorted(folder.rglob("*"))
    assert run_command(["try", "towns.toml"]) == 0
    shown = capsys.readouterr().out
    for part in (f"jsonl {folder}/out/towns", "town  ", "Ulm", "Bonn", "left out: 1 "):
        assert part in shown
    assert sorted(folder.rglob("*")) == before


def test_the_records_flag_limits_the_sample(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["try", "towns.toml", "--records", "1", "-o", "json"]) == 0
    assert '"Ulm"' in (shown := capsys.readouterr().out)
    assert '"Bonn"' not in shown


def test_an_incremental_task_is_tried_from_its_start(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    more = 'mode = "incremental"\n[incremental]\nfield = "id"\nstart = 2\n'
    (folder / "towns.toml").write_text(more + TASK.replace('name = "towns"\n', ""))
    assert run_command(["try", "towns.toml"]) == 0
    assert "Bonn" in (shown := capsys.readouterr().out)
    assert "Ulm" not in shown


@pytest.mark.parametrize(
    ("old", "new", "code", "message"),
    [
        ("towns.csv", "gone.csv", 2, "there is no such file"),
        ("csv", "postgres", 2, 'use plugin = "sql"'),
        ("csv", "cvs", 2, "did you mean 'csv'"),
        (
            'plugin = "csv"\npath = "towns.csv"',
            'plugin = "http"\nurl = "https://127.0.0.1:9/x"',
            1,
            "127.0.0.1",
        ),
    ],
)
def test_an_invalid_task_or_failing_source_is_explained(
    folder: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, code: int, message: str
) -> None:
    (folder / "towns.toml").write_text(TASK.replace(old, new, 1))
    assert run_command(["try", "towns.toml"]) == code
    assert message in capsys.readouterr().err


def test_the_keys_of_a_node_are_closed_to_its_tasks(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    key = folder / "api.csv"
    key.write_text("token\nhidden-4711\n")
    key.chmod(0o600)
    (folder / "node.toml").write_text(f'[http]\ntoken_file = "{key}"\n')
    (folder / "towns.toml").write_text(TASK.replace("towns.csv", "api.csv"))
    assert run_command(["try", "towns.toml", "--config", "node.toml"]) != 0
    shown = capsys.readouterr()
    assert "hidden-4711" not in shown.out + shown.err


class PasswordLeakingSource(StarterSource):
    """It fails by accident, and tells its password."""

    class Options(PluginOptions, kw_only=True):
        password: Secret

    def initialize(self, context: PluginContext) -> None:
        raise ValueError(f"cannot sign in with {context.options.password}")


class LoopbackSource(RecordSource[PluginOptions]):
    """Only its code knows the host to which it connects."""

    async def read_records(self) -> AsyncGenerator[Record, None]:
        assert self.context.network is not None
        for address in await self.context.network.check_host("127.0.0.1", 11211):
            yield {"address": address}


class ShortNameTransform(Transform):
    """Refuses long names."""

    class Options(PluginOptions, kw_only=True):
        pass

    def apply(self, batch: Batch) -> Batch:
        for record in batch.records:
            if len(record["town"]) > 3:
                raise RecordError(record, "the name is too long")
        return batch


@pytest.fixture
def plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Register the plugins of this environment, and the three of this module."""
    registry = Registry.from_entry_points()
    registry.add("source", "leaky", PasswordLeakingSource)
    registry.add("source", "loopback", LoopbackSource)
    registry.add("transform", "short", ShortNameTransform)
    monkeypatch.setattr(Registry, "from_entry_points", lambda: registry)


@pytest.mark.usefixtures("plugins")
def test_an_outside_source_reaches_private_addresses_unless_a_config_forbids_it(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "towns.toml").write_text(TASK.replace('plugin = "csv"\npath = "towns.csv"', 'plugin = "loopback"'))
    assert run_command(["try", "towns.toml"]) == 0
    assert "127.0.0.1" in capsys.readouterr().out

    (folder / "node.toml").write_text("")
    assert run_command(["try", "towns.toml", "--config", "node.toml"]) == 1
    assert "which is loopback" in capsys.readouterr().err


@pytest.mark.usefixtures("plugins")
def test_a_plugin_exception_is_shown_without_secrets(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_DOOR", "hidden-4711")
    source = 'plugin = "leaky"\npassword = { secret = "DOOR" }'
    (folder / "towns.toml").write_text(TASK.replace('plugin = "csv"\npath = "towns.csv"', source))
    assert run_command(["try", "towns.toml"]) == 1
    stderr = capsys.readouterr().err
    assert "source leaky: ValueError: cannot sign in with ***\n  at " in stderr
    assert "test_trial.py:" in stderr
    assert "hidden-4711" not in stderr


@pytest.mark.usefixtures("plugins")
def test_a_record_that_a_transform_refuses_is_left_out(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "towns.toml").write_text(TASK + '[[transform]]\nplugin = "short"\n')
    assert run_command(["try", "towns.toml"]) == 0
    shown = capsys.readouterr().out
    assert "Ulm" in shown
    assert "Bonn" not in shown
    assert "left out: 1 the name is too long" in shown


def test_text_fields_are_shown_with_the_type_that_they_fit(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "towns.csv").write_text("id,town,since\n1,Ulm,31.01.1854\n2,Bonn,28.02.1989\n")
    assert run_command(["try", "towns.toml", "-o", "json"]) == 0
    fields = json.loads(capsys.readouterr().out)["fields"]
    assert fields == {"id": "text, fits integer", "town": "text", "since": "text, fits date as %d.%m.%Y"}


def test_the_types_that_a_sink_would_store_are_shown(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "towns.csv").write_text("id,zip,area\n1,01067,118.70\n")
    source = '[source]\nplugin = "csv"\npath = "towns.csv"\n'
    sink = '[sink]\nplugin = "parquet"\npath = "out"\ntypes = { area = "decimal(6,2)" }\n'
    (folder / "towns.toml").write_text(source + sink)
    assert run_command(["try", "towns.toml", "-o", "json"]) == 0
    columns = json.loads(capsys.readouterr().out)["columns"]
    assert columns == {"parquet": {"id": "int64", "zip": "text", "area": "decimal(6,2)"}}
    assert not (folder / "out").exists()


def test_values_are_shown_as_they_are(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "rows.jsonl").write_text('{"zip": 10115, "price": 1.255, "paid": true}\n')
    source = '[source]\nplugin = "jsonl"\npath = "rows.jsonl"\n'
    sink = '[sink]\nplugin = "parquet"\npath = "out"\n'
    (folder / "towns.toml").write_text(source + sink)
    assert run_command(["try", "towns.toml"]) == 0
    assert ["10115", "1.255", "true"] in [line.split() for line in capsys.readouterr().out.splitlines()]
    (folder / "towns.toml").write_text(source + sink + 'types = { Zip = "text" }')
    assert run_command(["try", "towns.toml"]) != 0
    assert "did you mean 'zip'?" in capsys.readouterr().err


def test_a_private_address_is_reached_unless_a_node_is_configured(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "rows.json").write_text('[{"town": "Ulm"}]')
    with ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            source = f'source = {{plugin = "http", url = "http://127.0.0.1:{server.server_port}/rows.json"}}'
            (folder / "towns.toml").write_text(f'{source}\nsink = {{plugin = "jsonl", path = "out"}}')
            assert run_command(["try", "towns.toml"]) == 0
            shown = capsys.readouterr()
            assert "Ulm" in shown.out
            assert '[network] allow = ["127.0.0.1"]' in shown.err
            (folder / "node.toml").write_text("")
            assert run_command(["try", "towns.toml"]) == 1
            assert "which is loopback" in capsys.readouterr().err
        finally:
            server.shutdown()


def test_a_sendable_function_runs_unless_the_node_accepts_no_code(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "tasks").mkdir()
    (folder / "tasks/towns.py").write_text("def read():\n    yield {'town': 'Kiel'}\n")
    task = TASK.replace('"csv"\npath = "towns.csv"', '"python"\nfunction = "towns.py:read"')
    (folder / "tasks/towns.toml").write_text(task)
    assert run_command(["try", "tasks/towns.toml"]) == 0
    assert "Kiel" in capsys.readouterr().out

    for accepts, status in (("true", 0), ("false", 2)):
        (folder / "node.toml").write_text(f"[exec]\naccept_code = {accepts}\n")
        assert run_command(["try", "tasks/towns.toml", "--config", "node.toml"]) == status

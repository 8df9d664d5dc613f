"""The bridges, with small programs. `make connectors` runs real taps, targets and manifests."""

import asyncio
import contextlib
import io
import json
import sys
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
import uvloop

from collect_node._data.types import build_schema
from collect_node._plugin.context import Program
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Permanent,
    Retryable,
    ShardPlan,
    Since,
    SinkContext,
)
from collect_node.plugin.testing import FolderRoots, MemoryMetrics, make_context
from plugins.bridges.airbyte import AirbyteSource
from plugins.bridges.json_schema import parse_json_schema
from plugins.bridges.lines import ExecSink, ExecSource
from plugins.bridges.singer import TapSource, TargetSink
from plugins.bridges.step import ProgramStep
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.support.plugin_contexts import change_context
from tests.support.processes import has_ended
from tests.support.waiting import HANG_TIMEOUT, wait_until

PROGRAM = (sys.executable, "-IS", str(Path(__file__).with_name("program.py")))
COUNTER = """n=${COLLECT_CURSOR:-0}; while [ $n -lt 8 ]; do n=$((n + 1)); echo "{\\"id\\": $n}"
[ $((n % 3)) != 0 ] || echo "{\\"cursor\\": $n}"; done"""
SCHEMA = {"properties": {"id": {"type": "integer"}, "at": {"type": ["null", "string"], "format": "date-time"}}}
CATALOG = {"streams": [{"tap_stream_id": name, "schema": SCHEMA} for name in ("orders", "users")]}


class Bridge:
    def __init__(self, folder: Path) -> None:
        self.folder, self.metrics = folder, MemoryMetrics()
        self.context = make_context(None, roots=FolderRoots(folder))

    async def make_plugin(self, kind: Any, script: str = "", **options: Any) -> Any:
        programs = {"it": Program(("sh", "-c", script) if script else PROGRAM), "gone": Program(("no-such",))}
        plugin, decoded = kind(), decode_options(kind.Options, {"program": "it", **options})
        await plugin.initialize(change_context(self.context, options=decoded, programs=programs, metrics=self.metrics))
        return plugin

    @property
    def given(self) -> Any:
        return json.loads((self.folder / "given.json").read_text())


@pytest.fixture
def bridge(tmp_path: Path) -> Bridge:
    return Bridge(tmp_path)


def shard(resume: Any = None, since: Any = None, stream: str = "") -> CollectContext:
    request = CollectRequest(task="t", run="r", since=since and Since("", since), stream=stream)
    return CollectContext(request=request, shard=ShardPlan(key="0"), resume=resume, batch_records=1)


async def read_batches(source: Any, resume: Any = None, since: Any = None, stream: str = "") -> list[Batch]:
    return [batch async for batch in source.collect(shard(resume, since, stream))]


def list_ids(batches: list[Batch]) -> list[int]:
    return [record["id"] for batch in batches for record in batch.records]


async def test_a_program_that_repeats_itself_gives_each_record_once(bridge: Bridge) -> None:
    source = await bridge.make_plugin(ExecSource, COUNTER)
    batches = await read_batches(source)
    for stored, batch in enumerate(batches, 1):
        assert list_ids(batches[:stored] + await read_batches(source, batch.end)) == list(range(1, 9))
    assert list_ids(await read_batches(source, since=batches[-1].end)) == [7, 8]
    assert list_ids(await read_batches(source, since=5)) == [6, 7, 8]  # from `collect state set`


@pytest.mark.costly
@pytest.mark.parametrize("later", [[9, 1, 2, 3], [3]])
async def test_a_program_that_gives_other_records_loses_none(bridge: Bridge, later: list[int]) -> None:
    before = await read_batches(await bridge.make_plugin(ExecSource, COUNTER))
    source = await bridge.make_plugin(ExecSource, config={"print": [{"id": number} for number in later]})
    assert list_ids(await read_batches(source, before[1].end)) == later


async def test_a_failure_has_the_programs_words_and_no_half_record(bridge: Bridge) -> None:
    log = 'INFO METRIC: {"metric": "record_count", "value": 7}\nCRITICAL no access'
    lines = ['{"id": NaN}', "no JSON", '{"id": 2']
    source = await bridge.make_plugin(ExecSource, config={"print": lines, "log": log, "status": 3})
    batches = source.collect(shard())
    assert (await anext(batches)).records == [{"id": "nan"}]
    assert (await anext(batches)).rejected[0].raw == "no JSON"
    with pytest.raises(Retryable, match="it ended with exit status 3: CRITICAL no access"):
        await anext(batches)
    assert bridge.metrics.counts == {"it:starts": 1, "it:record_count": 7, "it:errors": 1, "it:failures": 1}


async def test_a_program_waits_for_its_reader_and_ends_with_its_children(bridge: Bridge) -> None:
    script = """sleep 600 & echo "{\\"child\\": $!, \\"folder\\": \\"$TMPDIR\\", \\"own\\": $$}"; exec yes {}"""
    batches = (await bridge.make_plugin(ExecSource, script)).collect(shard())
    (record,) = (await anext(batches)).records
    child = psutil.Process(record["child"])
    await asyncio.sleep(0.3)
    assert psutil.Process(record["own"]).io_counters().write_chars < 8 << 20
    await batches.aclose()
    assert not await asyncio.to_thread(Path(record["folder"]).exists)
    await wait_until(lambda: has_ended(child), "the child has ended")


async def test_a_child_that_keeps_the_output_open_is_not_awaited(
    bridge: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plugins.bridges.process.LINGER_SECONDS", 0.1)
    script = """sleep 600 & sleep 0.3; printf '{"id": 1}'"""
    assert list_ids(await read_batches(await bridge.make_plugin(ExecSource, script, timeout=HANG_TIMEOUT))) == [1]
    with pytest.raises(Retryable, match="exit status 3"):
        await read_batches(await bridge.make_plugin(ExecSource, "sleep 600 & exit 3", timeout=HANG_TIMEOUT))


async def test_a_child_may_pass_on_the_last_records(bridge: Bridge, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.bridges.process.LINGER_SECONDS", 60)
    assert list_ids(
        await read_batches(await bridge.make_plugin(ExecSource, """(sleep 0.2; echo '{"id": 1}') &"""))
    ) == [1]


@pytest.mark.parametrize(
    ("script", "seconds"),
    [("echo {}", None), ("sleep 600", 0), ("echo {}; sleep 600", 0.1)],
    ids=["ends", "cancelled at the start", "cancelled later"],
)
def test_each_pipe_is_closed_once(
    bridge: Bridge, monkeypatch: pytest.MonkeyPatch, script: str, seconds: float | None
) -> None:
    """A second close would hit the file that another thread has opened meanwhile."""
    opened: list[int] = []
    closed: list[int] = []
    real = io.open

    class Pipe(io.FileIO):
        def close(self) -> None:
            if not self.closed:
                descriptor = self.fileno()
                super().close()  # raises if the event loop has closed it
                closed.append(descriptor)

    def watched(file: Any, mode: str = "r", *more: Any, **options: Any) -> Any:
        if not isinstance(file, int):
            return real(file, mode, *more, **options)
        opened.append(file)
        return Pipe(file, mode)

    async def run() -> None:
        source = await bridge.make_plugin(ExecSource, script)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await read_batches(source)

    monkeypatch.setattr(io, "open", watched)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run())
    assert len(opened) == 3
    assert sorted(closed) == sorted(opened)


async def test_a_line_may_come_in_many_parts(bridge: Bridge, monkeypatch: pytest.MonkeyPatch) -> None:
    script = """printf '{"id": 1}\\n{"id":%300000s}\\n{"id":%300000s}' 2 3"""
    assert list_ids(await read_batches(await bridge.make_plugin(ExecSource, script))) == [1, 2, 3]
    monkeypatch.setattr("plugins.bridges.process.MAX_LINE_BYTES", 200_000)
    with pytest.raises(Permanent, match="prints a line of more than"):
        await read_batches(await bridge.make_plugin(ExecSource, script))


async def test_what_cannot_run_names_the_remedy(bridge: Bridge) -> None:
    with pytest.raises(Retryable, match="raise timeout"):
        await read_batches(await bridge.make_plugin(ExecSource, "sleep 600", timeout=0.05))
    with pytest.raises(Retryable, match="collect connectors install gone"):
        await read_batches(await bridge.make_plugin(ExecSource, program="gone"))
    with pytest.raises(Permanent, match=r"add it to \[exec.programs\]"):
        await read_batches(await bridge.make_plugin(ExecSource, program="sh"))
    with pytest.raises(OptionErrors, match="must not overwrite"):
        await bridge.make_plugin(ExecSink)
    bridge.context = msgspec.structs.replace(bridge.context, isolated=True)
    with pytest.raises(Permanent, match="isolated"):
        await read_batches(await bridge.make_plugin(ExecSource))


@pytest.mark.costly
async def test_a_tap_gets_its_catalog_and_state_but_no_other_secret(
    bridge: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_OTHER", "canary")
    lines = [
        "a greeting",
        {"type": "SCHEMA", "stream": "orders", "schema": SCHEMA},
        {"type": "ACTIVATE_VERSION", "stream": "orders"},
        {"type": "RECORD", "stream": "orders", "record": {"id": 1}},
        {"type": "STATE", "value": {"orders": 1}},
    ]
    method = {"replication-method": "LOG_BASED"}
    config = {"catalog": CATALOG, "print": lines}
    tap = await bridge.make_plugin(
        TapSource, config=config, streams=["o*"], metadata={"orders": method}, catalog_ttl=60
    )
    first, *_, last = await read_batches(tap)
    assert (first.stream, first.records, str(first.schema.fields[1].type)) == ("orders", [{"id": 1}], "timestamp")
    await read_batches(tap, since=last.end)
    assert bridge.given["state"] == {"orders": 1}
    chosen = [entry["metadata"][0]["metadata"] for entry in bridge.given["catalog"]["streams"]]
    assert chosen == [{"selected": True, **method}, {"selected": False}]
    assert "canary" not in str(bridge.given)
    assert bridge.metrics.counts["it:starts"] == 3
    with pytest.raises(Permanent, match="no stream 'order'; choose from: orders, users"):
        await read_batches(await bridge.make_plugin(TapSource, config=config, streams=["order"]))
    with pytest.raises(Permanent, match="--properties"):
        await read_batches(await bridge.make_plugin(TapSource, config={"catalog": CATALOG}))


@pytest.mark.costly
async def test_airbyte_keeps_the_last_state_of_each_stream_with_a_cursor(bridge: Bridge) -> None:
    def state(name: str, at: int) -> dict[str, Any]:
        return {"type": "STREAM", "stream": {"stream_descriptor": {"name": name}, "stream_state": {"at": at}}}

    streams = [{"name": name, "supported_sync_modes": ["incremental"] * (name != "c")} for name in "abc"]
    config = {"catalog": {"type": "CATALOG", "catalog": {"streams": streams}}}
    lines = [{"type": "STATE", "state": state(name, at)} for at, name in enumerate("abac")]
    record = {"type": "RECORD", "record": {"stream": "a", "data": {"id": 1}}}
    batches = await read_batches(await bridge.make_plugin(AirbyteSource, config={**config, "print": [record, *lines]}))
    assert list_ids(batches) == [1]
    error = {"type": "ERROR", "error": {"message": "Wrong key.", "failure_type": "config_error"}}
    source = await bridge.make_plugin(AirbyteSource, config={**config, "print": [{"type": "TRACE", "trace": error}]})
    with pytest.raises(Permanent, match="it: Wrong key"):
        await read_batches(source, since=batches[-1].end)
    assert bridge.given["state"] == [state("a", 2), state("b", 1)]


async def test_an_airbyte_stream_that_is_incomplete_fails_the_run(bridge: Bridge) -> None:
    catalog = {"type": "CATALOG", "catalog": {"streams": [{"name": "a"}]}}
    status = {"stream_descriptor": {"name": "a"}, "status": "INCOMPLETE"}
    lines = [{"type": "TRACE", "trace": {"type": "STREAM_STATUS", "stream_status": status}}]
    with pytest.raises(Retryable, match="could not read all of the stream 'a'"):
        await read_batches(await bridge.make_plugin(AirbyteSource, config={"catalog": catalog, "print": lines}))


async def test_a_target_gets_a_schema_and_a_part_for_each_commit(bridge: Bridge) -> None:
    sink = await bridge.make_plugin(TargetSink, config={"copy": "{part}.out"})
    await sink.open(SinkContext(task="t", run="r", shard="0", key=["id"]))
    records: list[dict[str, Any]] = [{"id": 1, "price": 2}, {"id": 2, "price": 2.5, "count": None}]
    for end in (1, 2):
        await sink.write(Batch("orders", records, None, end, schema=build_schema(count="integer", day="date")))
        await sink.commit(None, Checkpoint(end))
    await sink.write(Batch("orders", records, 2, 3))
    await sink.shutdown()
    file, _ = bridge.folder.glob("*.out")
    head, *rest = map(json.loads, file.read_text().splitlines())
    types = {name: field["type"][0] for name, field in head["schema"]["properties"].items()}
    assert (head["key_properties"], types) == (
        ["id"],
        {"id": "integer", "price": "number", "count": "integer", "day": "string"},
    )
    assert head["schema"]["properties"]["day"]["format"] == "date"
    assert rest == [{"type": "RECORD", "stream": "orders", "record": record} for record in records]


async def test_nothing_is_committed_if_the_program_fails(bridge: Bridge) -> None:
    sink = await bridge.make_plugin(ExecSink, "cat; kill -9 $$", appends=True)
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    await sink.write(Batch("", [{"id": 1}], None, 1))
    with pytest.raises(Retryable, match="killed by signal 9"):
        await sink.commit(None, Checkpoint(1))


async def test_a_tap_with_sloppy_output_is_tolerated(bridge: Bridge) -> None:
    schema = {"properties": {"id": {"type": None}, "other": {"type": [{}]}}}
    catalog = json.dumps({"streams": [{"stream": "s", "schema": schema, "metadata": None}]})
    record = "\ufeff" + json.dumps({"type": "record", "stream": "s", "record": {"id": 1}})
    script = f"[ $2 = --discover ] && echo '{catalog}' || echo '{record}'"
    assert list_ids(await read_batches(await bridge.make_plugin(TapSource, script))) == [1]


async def test_a_cursor_with_which_the_program_could_not_start_is_not_kept(bridge: Bridge) -> None:
    source = await bridge.make_plugin(ExecSource, config={"print": [{"cursor": "x" * 140_000}]})
    with pytest.raises(Permanent, match="a cursor of more than 127 KiB"):
        await read_batches(source)


@pytest.mark.costly
async def test_a_run_takes_the_catalog_that_was_read_just_before(
    bridge: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plugins.bridges.source.WARM_LEAD_SECONDS", 600)
    tap = await bridge.make_plugin(TapSource, config={"catalog": CATALOG, "print": [{"type": "STATE", "value": 1}]})
    for step, starts in (
        (read_batches, 2),
        (read_batches, 4),
        (TapSource.warm_up, 5),
        (TapSource.warm_up, 6),
        (read_batches, 7),
    ):
        await step(tap)
        assert bridge.metrics.counts["it:starts"] == starts


@pytest.mark.parametrize(
    ("part", "expected"),
    [
        ({"type": ["null", "integer"]}, "int64"),
        ({"type": "number", "airbyte_type": "integer"}, "int64"),
        ({"type": "number", "multipleOf": 0.01}, "decimal(21,2)"),
        ({"type": "number", "multipleOf": 1e-38}, "decimal"),
        ({"type": ["string", "number"], "format": "singer.decimal"}, "decimal"),
        ({"type": "string", "format": "date-time", "airbyte_type": "timestamp_without_timezone"}, "datetime"),
        ({"type": "string", "format": "time", "airbyte_type": "time_with_timezone"}, "text"),
        ({"type": "string", "contentEncoding": "base64"}, "binary"),
        ({"type": "integer", "format": "date-time"}, "int64"),
        ({"type": ["integer", "number"]}, "float64"),
        ({"type": ["integer", "string"]}, "json"),
        ({"anyOf": [{"type": "string", "format": "uuid"}, {"type": "null"}]}, "uuid"),
        ({"anyOf": [{"type": "string", "format": "date-time"}, {"type": ["string", "null"]}]}, "text"),
        ({"type": "array", "items": {"type": "integer"}}, "json"),
        ({}, None),
        (True, None),
    ],
)
def test_a_json_schema_gives_types(part: Any, expected: str | None) -> None:
    fields = parse_json_schema({"properties": {"a": part}}, ()).fields
    assert [str(field.type) for field in fields] == [expected] * bool(expected)


@pytest.mark.costly
async def test_one_stream_of_a_tap_selects_its_parent_and_keeps_only_its_own_records(bridge: Bridge) -> None:
    parent = [{"breadcrumb": [], "metadata": {"parent-tap-stream-id": "orders"}}]
    catalog = {"streams": [*CATALOG["streams"], {"tap_stream_id": "db-items", "stream": "items", "metadata": parent}]}
    lines = [{"type": "RECORD", "stream": name, "record": {"id": at}} for at, name in enumerate(("orders", "items"))]
    tap = await bridge.make_plugin(TapSource, config={"catalog": catalog, "print": lines})
    batches = await read_batches(tap, stream="db-items")
    assert (list_ids(batches), {batch.stream for batch in batches}) == ([1], {"db-items"})
    chosen = [entry["metadata"][0]["metadata"]["selected"] for entry in bridge.given["catalog"]["streams"]]
    assert chosen == [True, False, True]
    with pytest.raises(Permanent, match=r"'items', which is not in its catalog.*combine_streams"):
        await read_batches(
            await bridge.make_plugin(TapSource, config={"catalog": CATALOG, "print": lines}), stream="orders"
        )


@pytest.mark.costly
async def test_streams_that_share_a_state_are_not_run_apart(bridge: Bridge) -> None:
    def configure(*columns: str) -> dict[str, Any]:
        streams = [{"name": "a", "json_schema": {"properties": {name: {"type": "string"} for name in columns}}}]
        state = {"type": "STATE", "state": {"type": "GLOBAL"}}
        return {"catalog": {"type": "CATALOG", "catalog": {"streams": streams}}, "print": [state]}

    log_based = {"users": {"replication-method": "LOG_BASED"}}
    for source in (
        await bridge.make_plugin(TapSource, config={"catalog": CATALOG}, metadata=log_based),
        await bridge.make_plugin(TapSource, catalog="none"),
        await bridge.make_plugin(AirbyteSource, config=configure("_ab_cdc_deleted_at")),
    ):
        with pytest.raises(Permanent, match="set combine_streams = true"):
            await source.list_streams()
    with pytest.raises(Permanent, match="one state for all streams"):
        await read_batches(await bridge.make_plugin(AirbyteSource, config=configure()), stream="a")


@pytest.mark.parametrize("ending", ["exit 1", "exec yes '{}'"])
async def test_a_rotated_token_is_stored_however_the_program_ends(bridge: Bridge, ending: str) -> None:
    stored, alerts = [], []

    async def replace_secret(path: Any, value: str) -> bool:
        stored.append((path, value))
        return bool(path[1] == "login")

    async def raise_alert(text: str, **_: Any) -> None:
        alerts.append(text)

    bridge.context = change_context(bridge.context, replace_secret=replace_secret, alert=raise_alert)
    config = {"login": {"refresh_token": "new"}, "refresh_token": "plain"}
    control = {"type": "CONTROL", "control": {"type": "CONNECTOR_CONFIG", "connectorConfig": {"config": config}}}
    old = {"login": {"refresh_token": "old"}, "refresh_token": "old"}
    source = await bridge.make_plugin(ExecSource, f"echo '{json.dumps(control)}'; {ending}", config=old)
    async with contextlib.aclosing(source.collect(shard())) as batches:
        await anext(batches)
    assert stored == [(("config", "login", "refresh_token"), "new"), (("config", "refresh_token"), "plain")]
    assert source.options.config == config
    assert ["config.refresh_token, and the new value is not stored" in text for text in alerts] == [True]


async def test_components_run_only_if_the_node_allows_them(bridge: Bridge) -> None:
    source = await bridge.make_plugin(AirbyteSource, manifest="streams: []\n", components="import os\n")
    with pytest.raises(Permanent, match="allow_components"):
        await read_batches(source)


async def test_a_step_cannot_make_airbyte_run_components(bridge: Bridge) -> None:
    table = {"program": "cdk", "args": ["read", "--components-path", "mine.py"], "env": {}, "timeout": 60}
    with pytest.raises(OptionErrors, match="cannot set the variable"):
        decode_options(ProgramStep.Options, table | {"env": {"AIRBYTE_ENABLE_UNSAFE_CODE": "true"}})
    step, programs = ProgramStep(), {"cdk": Program(("/cdk/bin/source-declarative-manifest",))}
    options = decode_options(ProgramStep.Options, table)
    await step.initialize(change_context(bridge.context, options=options, programs=programs))
    with pytest.raises(Permanent, match="allow_components"):
        await step.run_program({})

"""Jobs and reports travel as version 3.2.0 sends and reads them.

`wire_3_2_0.json` has the messages that the code of that version has encoded from these examples. Never regenerate it.
"""

import ast
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

import node
from collect_node._plugin.faults import Fault
from collect_node.plugin import Range, ShardPlan, Since
from collect_node.schema.access import TenantPolicy
from node.core.protocol import messages, wire
from node.core.protocol.jobs import (
    BookmarkDraft,
    DeadLetter,
    DoneReport,
    FailedReport,
    Job,
    JobBundle,
    JobCounts,
    JobKey,
    JobReport,
    PlannedReport,
    ProgressReport,
    Replay,
    ReportHeader,
    ShardResults,
    StepsInput,
    StoppedReport,
    TaskPast,
)
from state.facts import BoundNames, StreamPlan, StreamProfile, StreamState

OLD_MESSAGES = {
    name: bytes.fromhex(text)
    for name, text in json.loads(Path(__file__).with_name("wire_3_2_0.json").read_text()).items()
}
TOKEN = (3, "steward", 7)
COMMON: dict[str, Any] = {"tenant": "acme", "spec": b'{"name":"orders"}', "token": TOKEN}
STREAM = StreamPlan("orders", mode="incremental", cursor_field="id")
SHARD = ShardPlan(key="s1", start=0, end=99)


def make_key(kind: str, shard: str = "") -> JobKey:
    return JobKey("task", "run", kind, shard)


JOBS = {
    "plan": Job(
        key=make_key("plan"), **COMMON, attempt=2, generation=4, mode="incremental", since=Since("id", 40), cursor=41,
        hints={"shards": 8}, min_records=5, notes={"file": 1}, replaced={"s0": 9}, reload=6, load_ms=1_000,
        stream_states={"orders": StreamState(STREAM, "earlier", 41)}, stream_resets={"ord*": 11}, is_command=True,
        past=TaskPast((12,), "request", "earlier"), names=BoundNames({"orders": ["id"]}), checkpoint_key="key",
    ),
    "shard": Job(
        key=make_key("shard", "s1"), **COMMON, mode="range", range=Range(field="id", from_=0, to=99), ranges=((0, 99),),
        plan=SHARD, resume=50, rate=2.5, dead_budget=13, origin="retried", pause=True, max_cursor=49, stream=STREAM,
        known={"orders": ["id", "day"]}, schema={"fields": []}, sink_nodes=("", "other"), host="rome",
    ),
    "shard with targets": Job(
        key=make_key("shard", "0-g"), **COMMON, targets=("a",), target_resets={"a": 14}, target_reloads={"b": 15},
        target="a", is_first_run=True,
    ),
    "call": Job(
        key=make_key("receive"), **COMMON, arguments={"earlier_specs": []}, site="oslo", policy=TenantPolicy(tasks=16)
    ),
    "solo": Job(
        key=make_key("solo", "0"), **COMMON, results=ShardResults(shards=("0",), records=17, had_records=True),
        replaces=True, earlier_tables={"t": 1}, run_names=BoundNames({}, {"": ["id"]}),
        bookmarks={"": BookmarkDraft(source="digest")},
    ),
    "publish": Job(
        key=make_key("publish"), **COMMON,
        results=ShardResults(
            shards=("s1", "s2"), positions=(18, 19), records=20, dead=21, skipped=22, complete=False,
            related=(Job(key=make_key("publish", "b/(publish)"), **COMMON, results=ShardResults(records=23)),),
        ),
    ),
    "replay": Job(
        key=make_key("shard", "0"), **COMMON, replay=Replay(({"id": 1}, None), (1, 0), ("types", ""), ("r1", "r2"))
    ),
    "steps": Job(key=make_key("steps"), **COMMON, steps=StepsInput(records=24)),
}  # fmt: skip
HEADER = ReportHeader(key=make_key("shard", "s1"), token=TOKEN, attempt=1)
LETTER = DeadLetter(shard="s1", stream="", position=[1], step="sink", code="type", reason="bad", record={})
REPORTS: dict[str, JobReport] = {
    "progress": ProgressReport(
        key=make_key("shard", "s1"), token=TOKEN, attempt=2, position=50, reached=60, counts=JobCounts(9, 8),
        initial_records=3, max_cursor=49, spent=(1, 2, 3), letters=(LETTER,),
    ),
    "done": DoneReport(**HEADER, seconds=1.5, streams={"orders": StreamProfile(8)}, result={"records": 4}),
    "done, but for one target": DoneReport(**HEADER, error="down", fault=Fault(code="io", may_be_local=True)),
    "planned": PlannedReport(
        **HEADER, plans=(SHARD,), since=Since("id", 40), notes={"file": 1}, schema={"fields": []},
        stream_plans=(STREAM,), published=True,
    ),
    "failed": FailedReport(
        **HEADER, error="busy", code="http-429", fault=Fault(code="http-429"), retryable=False, after=5.0,
        give_up_after=6.0, lost_shards=("s0",), sink_generation=7,
    ),
    "crashed": FailedReport(**HEADER, error="died", code="worker-died", blamed=True),
    "stopped": StoppedReport(**HEADER, position=50, error="died", code="worker-died"),
}  # fmt: skip


def drop_later_fields(new: Any, old: Any) -> Any:
    """Return `new` as an older node reads it: it skips the fields at the end of an array, and unknown keys."""
    if isinstance(new, list) and isinstance(old, list) and old:
        return list(map(drop_later_fields, new, old))
    if isinstance(new, dict) and isinstance(old, dict) and old:
        return {key: drop_later_fields(value, old[key]) for key, value in new.items() if key in old}
    return new


def assert_is_sent_as_before(message: messages.ReplicaMessage, name: str) -> None:
    new, old = (msgspec.msgpack.decode(data[1:]) for data in (messages.encode_message(message), OLD_MESSAGES[name]))
    assert drop_later_fields(new, old) == old


@pytest.mark.parametrize("name", JOBS)
def test_a_job_travels_in_both_directions(name: str) -> None:
    (received,) = messages.decode_message(OLD_MESSAGES[name]).jobs
    assert wire.unpack_job(received) == JOBS[name]
    assert_is_sent_as_before(messages.LeaseJobs([wire.pack_job(JOBS[name])]), name)


def test_a_node_of_the_previous_protocol_may_write_its_newest_forms() -> None:
    sent = wire.pack_job(JOBS["solo"])
    assert (sent.is_mesh_upgraded, sent.mesh_protocol) == (True, 9)


def test_a_bundle_travels_in_both_directions() -> None:
    bundle = JobBundle(JOBS["solo"], {make_key("solo", "0"): b"{}"})
    assert list(wire.unpack_bundle(messages.decode_message(OLD_MESSAGES["bundle"]).bundle)) == list(bundle)
    assert_is_sent_as_before(messages.LeaseBundle(wire.pack_bundle(bundle)), "bundle")


@pytest.mark.parametrize("name", REPORTS)
def test_a_report_travels_in_both_directions(name: str) -> None:
    (received,) = messages.decode_message(OLD_MESSAGES[name]).reports
    assert wire.unpack_report(received) == REPORTS[name]
    assert_is_sent_as_before(messages.Reports([wire.pack_report(REPORTS[name])], (1, 2)), name)


@pytest.mark.parametrize(("names", "member"), [(JOBS, "jobs"), (REPORTS, "reports")], ids=["jobs", "reports"])
def test_the_examples_set_each_field_of_the_old_version(names: dict[str, object], member: str) -> None:
    arrays = [msgspec.msgpack.decode(OLD_MESSAGES[name][1:])[1][0] for name in names]
    fields = (wire.WireJob if member == "jobs" else wire.WireReport).__struct_fields__
    constant = {field for field, *values in zip(fields, *arrays, strict=False) if values == values[:1] * len(values)}
    assert constant <= {"key", "tenant", "spec", "token", "as_caller"}  # these have no default, or were never sent


def test_no_message_and_no_call_holds_an_unpacked_job_or_report() -> None:
    """It would work between equal nodes, and fail only beside another version."""
    unpacked = {"Job", "JobBundle", "JobReport", *(type(report).__name__ for report in REPORTS.values())}
    holders = []
    for path in Path(node.__file__).parent.rglob("*.py"):
        text = path.read_text()
        if "node.core.protocol.jobs" not in text:
            continue
        for form in (statement for statement in ast.parse(text).body if isinstance(statement, ast.ClassDef)):
            is_sent = any(ast.unparse(base).split("[")[0].endswith(("Call", "ReplicaMessage")) for base in form.bases)
            types = [*form.bases, *(field.annotation for field in form.body if isinstance(field, ast.AnnAssign))]
            names = {name.id for each in types for name in ast.walk(each) if isinstance(name, ast.Name)}
            if is_sent and names & unpacked:
                holders.append(form.name)
    assert not holders

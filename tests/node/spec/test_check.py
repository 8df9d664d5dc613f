"""A valid task becomes one canonical form, and an invalid one is answered with all its errors."""

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import ProblemItem
from node.spec.check import SpecChecker
from node.spec.fields import build_step, check_fields
from node.spec.problems import InvalidSpec, SpecProblems
from plugins.transforms.fields import FieldsTransform
from tests.node.fake_plugins import make_spec_context, registry
from tests.node.spec.checking import VALID_TASK, check_task, collect_errors


def test_a_small_task_is_stored_small() -> None:
    data = SpecChecker(registry(), make_spec_context()).check_line(msgspec.json.encode(VALID_TASK)).data
    assert data == b'{"source":{"path":"in.csv","plugin":"files"},"sink":[{"plugin":"log"}]}'


def test_rates_durations_and_sizes_become_numbers() -> None:
    spec = check_task(
        {
            "limits": {"rate": "600/m", "timeout": "1h30m", "batch_bytes": "64KiB"},
            "retry": {"strategy": "fixed", "delay": "250ms"},
        }
    )
    assert (spec.limits.rate, spec.limits.timeout, spec.limits.batch_bytes) == (10, 5400, 65536)
    assert (spec.retry.strategy, spec.retry.delay, spec.retry.attempts) == ("fixed", 0.25, None)


def test_equivalent_tasks_have_the_same_canonical_form() -> None:
    checker = SpecChecker(registry(), make_spec_context())
    short = checker.check_task_object(VALID_TASK)
    long = checker.check_task_object(
        {
            "sink": [{"plugin": "log"}],
            "source": {"path": "in.csv", "plugin": "files"},
            "priority": 5,
            "limits": {},
            "retry": {"strategy": "exponential", "delay": "1s"},
            "tenant": "default",
            "errors": {"max": 10000},
        }
    )
    assert long == short


def test_range_bounds_become_instants_in_utc() -> None:
    spec = check_task(
        {
            "mode": "range",
            "range": {"field": "t", "from": "2013-01-01", "to": "2013-02-01T01:00:00+01:00", "step": "month"},
        }
    )
    assert spec.range is not None
    assert (spec.range.from_, spec.range.to) == ("2013-01-01T00:00:00Z", "2013-02-01T00:00:00Z")


def test_a_sink_with_a_key_upserts_if_it_can() -> None:
    spec = check_task({"sink": {"plugin": "store", "path": "a", "key": ["id"]}})
    assert [sink["mode"] for sink in spec.sink] == ["upsert"]
    assert "cannot recognise rows" in collect_errors({"sink": {"plugin": "log", "key": ["id"]}})["/sink/key"].message


@pytest.mark.parametrize(("mode", "stored"), [("full", "append"), ("range", None)])
def test_append_mode_is_stored_only_for_full_runs(mode: str, stored: str | None) -> None:
    """Without it a full run replaces the run before."""
    section = {"range": {"field": "t", "from": 1, "to": 2}} if mode == "range" else {}
    spec = check_task({"mode": mode, **section, "sink": {"plugin": "log", "mode": "append"}})
    assert spec.sink[0].get("mode") == stored


def test_every_error_is_found_at_once() -> None:
    problems = collect_errors(
        {
            "nmae": "x",
            "name": "No Name",
            "mode": "incremetal",
            "priority": 11,
            "schedule": "61 * * * *",
            "timezone": "Europe/Belrin",
            "source": {"plugin": "files", "path": 3, "delimeter": ";"},
            "sink": {"plugin": "stroe"},
            "limits": {"rate": "fast", "shards": 0, "tiemout": 1},
            "placement": {"nodes": ["berlni"]},
            "retry": {"strategy": "cubic"},
        }
    )
    assert set(problems) == {
        "/nmae",
        "/name",
        "/mode",
        "/priority",
        "/schedule",
        "/timezone",
        "/source/path",
        "/source/delimeter",
        "/sink/plugin",
        "/limits/rate",
        "/limits/shards",
        "/limits/tiemout",
        "/placement/nodes/0",
        "/retry/strategy",
    }
    assert problems["/nmae"].remedy == "did you mean 'name'?"
    assert problems["/mode"].remedy == "did you mean 'incremental'?"
    assert problems["/mode"].allowed == ["full", "incremental", "range"]
    assert problems["/sink/plugin"].remedy == "did you mean 'store'?"
    assert problems["/placement/nodes/0"].remedy == "did you mean 'berlin'?"
    assert problems["/priority"].value == 11


@pytest.mark.parametrize(
    ("changes", "pointer", "words"),
    [
        ({"mode": "range"}, "/range", r"needs the table \[range\]"),
        ({"mode": "incremental"}, "/incremental", "needs the table"),
        ({"range": {"field": "a", "from": 1, "to": 2}}, "/range", 'no meaning in mode "full"'),
        ({"mode": "range", "range": {"field": "a", "from": 2, "to": 1}}, "/range/to", "after"),
        ({"mode": "range", "range": {"field": "a", "from": 2, "to": 2}}, "/range/to", "empty"),
        ({"mode": "range", "range": {"field": "a", "from": 2, "to": "x"}}, "/range/to", "one kind"),
        ({"mode": "range", "range": {"field": "a", "from": True, "to": 1}}, "/range/from", "bool"),
        ({"mode": "range", "range": {"field": "a", "to": 1}}, "/range/from", "missing"),
        (
            {"mode": "range", "range": {"field": "a", "from": 0, "to": 9, "step": "month"}},
            "/range/step",
            "number",
        ),
        (
            {
                "mode": "range",
                "range": {"field": "a", "from": "2013-01-01", "to": "2014-01-01", "step": "1s"},
            },
            "/range/step",
            "more than",
        ),
        (
            {"mode": "incremental", "incremental": {"field": "a", "lag": "10m"}},
            "/incremental/lag",
            "needs a key",
        ),
        (
            {
                "mode": "range",
                "range": {"field": "a", "from": 1, "to": 2},
                "source": {"plugin": "api", "url": "u"},
            },
            "/mode",
            "cannot",
        ),
        ({"sink": []}, "/sink", "at least one"),
        ({"sink": None}, "/sink", "expected"),
        ({"sink": {"plugin": "store", "path": "a", "mode": "upsert"}}, "/sink/key", "needs a key"),
        ({"sink": {"plugin": "store", "path": "a", "mode": "replace"}}, "/sink/mode", "cannot"),
        ({"sink": {"plugin": "log", "mode": "upset"}}, "/sink/mode", "unknown mode"),
        ({"sink": [VALID_TASK["sink"], {"plugin": "log", "key": "id"}]}, "/sink/1/key", "list of field names"),
        (
            {
                "mode": "incremental",
                "incremental": {"field": "t", "lag": "1h"},
                "sink": {"plugin": "log", "key": ["id"]},
            },
            "/sink/key",
            "twice",
        ),
        ({"source": {}}, "/source/plugin", "missing"),
        ({"source": {"plugin": 3}}, "/source/plugin", "number"),
        ({"source": {"plugin": "files"}}, "/source/path", "missing"),
        ({"source": {"plugin": "files", "path": "a", "on_bad_line": "skp"}}, "/source/on_bad_line", "skp"),
        ({"source": {"plugin": "files", "path": "nowhere:a"}}, "/source/path", "no root"),
        ({"source": {"plugin": "files", "path": "../a"}}, "/source/path", "outside"),
        ({"source": {"plugin": "files", "path": "/etc/passwd"}}, "/source/path", "outside"),
        ({"sink": {"plugin": "store", "path": "lake:x/../../y"}}, "/sink/path", "outside"),
        ({"transform": [{"plugin": "rename", "fields": {"a": 1}}]}, "/transform/0/fields/a", "str"),
        (
            {"source": {"plugin": "api", "url": "u", "password": {"secret": "NONE"}}},
            "/source",
            "no live node has",
        ),
        ({"limits": {"timeout": 0}}, "/limits/timeout", "above zero"),
        ({"limits": {"batch_bytes": "1TB"}}, "/limits/batch_bytes", "<= 1073741824"),
        ({"schedule": "every 0s"}, "/schedule", "at least 1s"),
        ({"tenant": ""}, "/tenant", "not a valid name"),
        ({"name": "a\n"}, "/name", "not a valid name"),
        ({"name": "x" * 64}, "/name", "not a valid name"),
        (None, "", "expected a table, got null"),
        ([VALID_TASK], "", "expected a table, got a list"),
    ],
)
def test_an_invalid_value_is_one_error_with_its_pointer(changes: Any, pointer: str, words: str) -> None:
    problems = collect_errors(changes)
    assert list(problems) == [pointer]
    assert re.search(words, problems[pointer].message), problems[pointer].message


RENAMED = {"plugin": "fields", "rename": {"id": "order_id", "old": "town"}, "drop": ["town"]}


@pytest.mark.parametrize(
    ("transforms", "needed", "reason"),
    [
        ([RENAMED], {"key": ["order_id", "town", "other"]}, ""),
        ([RENAMED], {"key": ["id"]}, "'id', which a transform renames to 'order_id'"),
        ([RENAMED, {"plugin": "fields", "rename": {"order_id": "id"}}], {"key": ["id"]}, ""),
        ([{"plugin": "fields", "drop": ["id"]}], {"key": ["id"]}, "'id', which a transform drops"),
        ([{"plugin": "fields", "keep": ["a"], "set": {"b": 1}}], {"key": ["a", "b"]}, ""),
        ([{"plugin": "fields", "drop": ["a"]}, {"plugin": "rename", "fields": {}}], {"key": ["a"]}, ""),
    ],
)
def test_transforms_leave_the_fields_that_a_sink_needs(
    transforms: list[dict[str, Any]], needed: dict[str, Any], reason: str
) -> None:
    task = {"transform": transforms, "sink": {"plugin": "store", "path": "x", **needed}}
    if reason:
        assert reason in collect_errors(task)["/sink/key"].message
    else:
        check_task(task)


def test_other_options_of_sinks_name_fields_too() -> None:
    problems = SpecProblems()
    steps = [build_step(FieldsTransform, {"plugin": "fields", "drop": ["sold", "id"]})]
    sink = {"partition": ["land", "sold:month"], "columns": ["id", "land"], "key": ["land"]}
    check_fields(steps, sink, "/sink", problems)
    assert [(item.pointer, item.value) for item in problems.items] == [
        ("/sink/partition", "sold"),
        ("/sink/columns", "id"),
    ]


def test_a_source_that_continues_needs_no_field() -> None:
    queue = {"source": {"plugin": "queue"}, "mode": "incremental"}
    assert check_task(queue).incremental is None
    problems = collect_errors({**queue, "incremental": {"field": "id"}})
    assert (
        problems["/incremental"].message
        == "has no meaning for this source: each run continues where the last one ended"
    )


def test_on_partition_pause_needs_three_replicas() -> None:
    alone = collect_errors({"on_partition": "pause"}, make_spec_context(voters=2))["/on_partition"]
    assert alone.allowed == ["continue"]
    assert "this mesh has 2" in alone.message
    assert "3" in (alone.remedy or "")
    assert check_task({"on_partition": "pause"}, make_spec_context(voters=3)).on_partition == "pause"
    assert check_task({"on_partition": "continue"}).on_partition == "continue"


def test_the_replicas_of_the_home_region_vote() -> None:
    pinned = {"on_partition": "pause", "placement": {"region": "eu"}}
    known = make_spec_context(voters=3, voters_in={"us": 3, "eu": 2}, regions=frozenset({"us", "eu"}))
    problem = collect_errors(pinned, known)["/on_partition"]
    assert "region eu has 2" in problem.message
    assert "pin it to a region that has 3" in (problem.remedy or "")
    assert check_task({"on_partition": "pause"}, known).on_partition == "pause"
    known = make_spec_context(voters=2, voters_in={"us": 2, "eu": 3}, regions=frozenset({"us", "eu"}))
    assert check_task(pinned, known).on_partition == "pause"
    assert "this region has 2" in collect_errors({"on_partition": "pause"}, known)["/on_partition"].message


@pytest.mark.parametrize(
    "options",
    [
        {"url": "u", "password": "hunter2"},
        {"url": "u", "pasword": "hunter2"},
        {"url": "u", "headers": {"Authorization": "hunter2"}},
        {"url": 7, "password": {"secret": "API_PASSWORD", "value": "hunter2"}},
    ],
)
def test_a_possible_secret_is_never_repeated(options: dict[str, Any]) -> None:
    for place in ("source", "unknown"):
        problems = collect_errors({place: {"plugin": "api", **options}, "source": {"plugin": "api", **options}})
        assert b"hunter2" not in msgspec.json.encode(list(problems.values()))


def test_credentials_in_an_address_are_masked() -> None:
    problems = collect_errors({"source": {"plugin": "files", "path": "lak:ftp://me:hunter2@host/x"}})
    assert b"hunter2" not in msgspec.json.encode(list(problems.values()))


def test_a_secret_reference_is_stored_by_name() -> None:
    spec = check_task({"source": {"plugin": "api", "url": "u", "password": {"secret": "API_PASSWORD"}}})
    assert spec.source["password"] == {"secret": "API_PASSWORD"}


def test_a_source_file_must_be_there(tmp_path: Path) -> None:
    known = make_spec_context(folders={"default": str(tmp_path)})
    assert "no such file" in collect_errors({}, known)["/source/path"].message
    (tmp_path / "in.csv").touch()
    assert check_task({}, known).source["path"] == "in.csv"
    assert check_task({"source": {"plugin": "files", "path": "*.csv"}}, known).source["path"] == "*.csv"
    assert collect_errors({"source": {"plugin": "files", "path": "*.tsv"}}, known)


def test_a_placed_task_may_name_roots_of_other_nodes() -> None:
    placed = {"placement": {"nodes": ["berlin"]}, "source": {"plugin": "files", "path": "there:a"}}
    assert check_task(placed).placement.nodes == ["berlin"]


def test_an_oversized_task_is_refused() -> None:
    assert "bytes" in collect_errors({"source": {"plugin": "files", "path": "a", "delimiter": "x" * 70000}})[""].message


@pytest.mark.parametrize("line", [b"", b"{", b"[" * 100_000, b'"\xff"', b"{}{}", b"nul"])
def test_invalid_json_is_one_error(line: bytes) -> None:
    with pytest.raises(InvalidSpec):
        SpecChecker(registry(), make_spec_context()).check_line(line)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)
KEYS = st.sampled_from([field.encode_name for field in msgspec.structs.fields(TaskSpec)])
PLUGIN_TABLES = st.fixed_dictionaries(
    {"plugin": st.sampled_from(["files", "api", "store", "log", "rename"]) | JSON},
    optional=dict.fromkeys(("path", "key", "mode", "url", "password", "headers", "batch", "fields"), JSON),
)
SECTIONS = st.fixed_dictionaries(
    {},
    optional={
        name: JSON | st.sampled_from(["5s", "month", "2013-01-01", "9999-12-31T23:59:59-23:00", "50/s", "64MiB", 1e308])
        for name in (
            "field",
            "from",
            "to",
            "step",
            "lag",
            "start",
            "rate",
            "timeout",
            "delay",
            "nodes",
            "batch_bytes",
        )
    },
)
WORDS = st.sampled_from(["range", "incremental", "pause", "every 5m", "0 0 * * *", "UTC", "../etc"])
TASKS = st.dictionaries(KEYS, JSON | PLUGIN_TABLES | SECTIONS | WORDS | st.lists(PLUGIN_TABLES, max_size=3), max_size=8)


@pytest.mark.slow
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(JSON | TASKS)
@example(
    {
        **VALID_TASK,
        "mode": "range",
        "range": {"field": "a", "from": "0001-01-01", "to": "9999-12-31", "step": "year"},
    }
)
@example({**VALID_TASK, "source": {"plugin": "files", "path": "\0"}})
@example({**VALID_TASK, "incremental": {"field": "a", "start": "9999-12-31T23:59:59-23:00"}})
@example({**VALID_TASK, "timezone": "America"})
@example({**VALID_TASK, "timezone": "../x"})
def test_any_json_is_a_task_or_has_errors(value: Any) -> None:
    checker = SpecChecker(registry(), make_spec_context(folders={"default": "/nowhere"}))
    try:
        line = msgspec.json.encode(value)
    except UnicodeEncodeError:
        return  # lone surrogates are no JSON text
    problems: list[ProblemItem] = []
    try:
        data = checker.check_line(line).data
    except InvalidSpec as error:
        problems = error.items
    if problems:
        assert msgspec.json.encode(problems)
    else:
        spec = msgspec.json.decode(data, type=TaskSpec)
        assert spec.sink
        assert checker.check_line(data).data == data


@pytest.mark.costly
@settings(deadline=None)
@given(st.sampled_from(["full", "range", "incremental"]), st.integers(0, 9), st.booleans(), st.text(max_size=5))
def test_the_canonical_form_is_a_fixed_point(mode: str, priority: int, keyed: bool, delimiter: str) -> None:
    value = {
        **VALID_TASK,
        "source": {"plugin": "files", "path": "in.csv", "delimiter": delimiter},
        "sink": {"plugin": "store", "path": "out", **({"key": ["id"]} if keyed else {})},
        "mode": mode,
        "priority": priority,
        "limits": {"rate": "50/s"},
        **({mode: {"field": "t", "from": 1, "to": 9, "step": 2}} if mode == "range" else {}),
        **({mode: {"field": "t", "start": "2013-01-01"}} if mode == "incremental" else {}),
    }
    checker = SpecChecker(registry(), make_spec_context())
    once = checker.check_task_object(value).data
    assert checker.check_line(once).data == once


@pytest.mark.costly
def test_only_the_first_hundred_errors_are_listed() -> None:
    """To look for the nearest word of each of 60,000 wrong keys took the loop of a node five seconds."""
    many = {f"k{number}": 1 for number in range(20_000)}
    looked: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        for function in ("node.spec.problems.find_closest_word", "plugins.shared.options.decoding.find_nearest_name"):
            patch.setattr(function, lambda word, _words: looked.append(word))
        assert len(collect_errors(many)) == 100
        many = {f"k{number}": 1 for number in range(2000)}  # the options of a larger task are not checked at all
        assert len(collect_errors({"source": {"plugin": "api", **many}})) == 100
        assert len(collect_errors({"sink": [{"plugin": "log", **many}] * 3})) == 100
    assert len(looked) <= 600, "three specs, each checked twice"


def test_a_value_that_cannot_be_stored_is_an_error() -> None:
    for value in (16**5000, "\udc80"):
        task = {**VALID_TASK, "source": {"plugin": "api", "url": value}}
        with pytest.raises(InvalidSpec, match="not Unicode"):
            SpecChecker(registry(), make_spec_context()).check_task_object(task)


def test_a_list_of_sinks_is_bounded() -> None:
    assert "64" in collect_errors({"sink": [VALID_TASK["sink"]] * 65})["/sink"].message
    assert len(check_task({"sink": [VALID_TASK["sink"]] * 64}).sink) == 64

"""A submit refuses each option that would have no effect, and accepts the same option where it has one."""

from typing import Any

import msgspec
import pytest

from node.spec.problems import InvalidSpec
from node.spec.shapes import ShapeChecker
from plugins.shared.options.decoding import decode_options
from tests.support.spec_checker import CSV, REGISTRY, make_checker, make_task

SECRET = {"secret": "KEY"}
HTTP = {"plugin": "http", "url": "https://example.org/"}
SQLITE = {"plugin": "sql", "path": "x.db", "table": "t"}
REDIS = {"plugin": "redis", "url": "redis://example.org"}
DAILY = {"mode": "incremental", "incremental": {"field": "day"}}
SINCE = {"params": {"from": "{since}"}}


def with_source(table: dict[str, Any], /, **options: Any) -> dict[str, Any]:
    return {"source": table | options}


def with_sink(table: dict[str, Any], /, **options: Any) -> dict[str, Any]:
    return {"sink": table | options}


CASES: list[tuple[str, dict[str, Any], dict[str, Any]]] = [
    # the pointer of the error, a task with it, and a change that gives the option an effect
    ("/overlap", {"overlap": "queue"}, {"schedule": "every 5m"}),
    ("/catch_up", {"catch_up": "all"}, {"schedule": "every 5m"}),
    ("/timezone", {"timezone": "Asia/Tokyo"}, {"schedule": "0 9 * * *"}),
    ("/timezone", {"timezone": "Asia/Tokyo", "schedule": "every 1d"}, {"schedule": "0 9 * * *"}),
    ("/errors/max", {"errors": {"dead_letters": False, "max": 5}}, {"errors": {"max": 5}}),
    ("/retry/max_delay", {"retry": {"strategy": "fixed", "max_delay": 9}}, {"retry": {"max_delay": 9}}),
    (
        "/source/headers",
        with_source(CSV, headers={"A": "b"}),
        with_source(CSV, headers={"A": "b"}, path="https://example.org/x"),
    ),
    ("/source/s3", with_source(CSV, s3={}), with_source(CSV, s3={}, path="s3://b/x.csv")),
    ("/source/member", with_source(CSV, member="*"), with_source(CSV, member="*", path="x.ZIP")),
    ("/source/formats", with_source(CSV, formats={"day": "epoch"}), DAILY),
    (
        "/source/formats",
        with_source(CSV, formats={"a": "epoch"}),
        with_source(CSV, formats={"a": "epoch"}, types={"a": "date"}),
    ),
    ("/source/quoted_null", with_source(CSV, quoted_null=False), with_source(CSV, quoted_null=False, null=[""])),
    (
        "/source/field",
        with_source(CSV, plugin="lines", field="a", pattern="(?P<b>.)"),
        with_source(CSV, plugin="lines", field="a"),
    ),
    ("/source/delimiter", with_source(CSV, plugin="parquet", delimiter=";"), with_source(CSV, delimiter=";")),
    ("/source/params", with_source(HTTP | SINCE), DAILY),
    ("/source/window", with_source(HTTP, window="1d") | DAILY, with_source(HTTP | SINCE, window="1d")),
    ("/source/formats", with_source(HTTP, formats={"day": "epoch"}), DAILY),
    ("/source/params", with_source(HTTP, params={"a": "{now:iso}"}), with_source(HTTP, params={"a": "{now:%Y}"})),
    (
        "/source/params",
        with_source(HTTP, params={"a": "{page}", "b": "{offset}"}),
        with_source(HTTP, params={"b": "{offset}"}),
    ),
    ("/source/params", with_source(HTTP, params={"a": "{page}"}, next=""), with_source(HTTP, params={"a": "{page}"})),
    (
        "/source/next",
        with_source(HTTP, params={"a": "{cursor:*}"}),
        with_source(HTTP, params={"a": "{cursor:*}"}, next="a"),
    ),
    ("/source/has_more", with_source(HTTP, has_more="a", next=""), with_source(HTTP, has_more="a")),
    ("/source/add_fields", with_source(HTTP, add_fields={"a": "{page}"}), with_source(HTTP, add_fields={"a": "{now}"})),
    (
        "/source/add_fields",
        with_source(HTTP, add_fields={"a": "{parent.id}"}),
        with_source(HTTP, add_fields={"a": "{parent.id}"}, parent={"url": HTTP["url"]}),
    ),
    (
        "/source/body",
        with_source(HTTP, body="{token}"),
        with_source(HTTP, body="{token}", auth={"type": "bearer", "token": SECRET}),
    ),
    ("/source/parent/params", with_source(HTTP, parent={"url": HTTP["url"], **SINCE}), DAILY),
    ("/source/parent/0/url", with_source(HTTP, parent=[{"url": "https://example.org/{parent.id}"}]), with_source(HTTP)),
    (
        "/source/auth/user",
        with_source(HTTP, auth={"type": "login", "url": HTTP["url"], "user": "a"}),
        with_source(HTTP, auth={"type": "basic", "user": "a"}),
    ),
    (
        "/source/response_actions/0/retry_after",
        with_source(HTTP, response_actions=[{"status": 404, "action": "ignore", "retry_after": 1}]),
        with_source(HTTP, response_actions=[{"status": 404, "action": "wait", "retry_after": 1}]),
    ),
    (
        "/source/exclude",
        with_source(SQLITE, exclude=["a"]),
        with_source(SQLITE, exclude=["a"], table=None, schema="main"),
    ),
    (
        "/source/tls",
        with_source(SQLITE, tls="on"),
        with_source(SQLITE, tls="on", path="", url="postgresql://u@example.org/d"),
    ),
    ("/sink/on_delete", with_sink(SQLITE, on_delete="delete"), with_sink(SQLITE, on_delete="delete", key=["id"])),
    ("/sink/partition", with_sink(CSV, path="o.csv", partition=["a"]), with_sink(CSV, path="o", partition=["a"])),
    ("/sink/s3", with_sink(CSV, path="o", s3={}), with_sink(CSV, path="s3://b/o", s3={})),
    ("/sink/max_length", with_sink(REDIS, list="a", max_length=1), with_sink(REDIS, stream="a", max_length=1)),
    (
        "/sink/url",
        with_sink(HTTP, url="https://example.org/{record.id}", batch_size=1),
        with_sink(HTTP, body="{record.id}", batch_size=1),
    ),
    (
        "/transform/0/null",
        {"transform": [{"plugin": "fields", "null": ["NA"]}]},
        {"transform": [{"plugin": "fields", "null": ["NA"], "types": {"a": "text"}}]},
    ),
]


@pytest.mark.parametrize(("pointer", "ignored", "change"), CASES, ids=[case[0] for case in CASES])
def test_an_option_without_effect_is_refused(pointer: str, ignored: dict[str, Any], change: dict[str, Any]) -> None:
    with pytest.raises(InvalidSpec) as refusal:
        make_checker().check_task_object(make_task(ignored))
    (problem,) = refusal.value.items
    assert problem.pointer == pointer
    assert problem.remedy
    make_checker().check_task_object(make_task(ignored | change))


@pytest.mark.parametrize(
    "steps",
    [
        [{"where": "seen > now() - INTERVAL 1 DAY"}],
        [{"where": "age < 9", "compute": {"age": "current_date - day"}, "stream": "orders"}],
        [{"compute": {"today": "current_date"}}, {"compute": {"age": "today - day"}}, {"where": "age < 9"}],
        [{"set": {"loaded": "{load_time}"}}, {"rename": {"loaded": "time"}}, {"where": "seen > time"}],
    ],
)
def test_a_change_stream_is_not_filtered_by_the_time(steps: list[dict[str, Any]]) -> None:
    transform = [{"plugin": "fields", **step} for step in steps]
    source = {"plugin": "postgresql-changes", "url": "postgresql://me@example.org/shop"}
    changes = {"mode": "incremental", "source": source, "sink": SQLITE | {"table": "{stream}"}}
    for place in ({"transform": transform}, {"streams": {"order*": {"transform": transform}}}):
        with pytest.raises(InvalidSpec) as refusal:
            make_checker().check_task_object(changes | place)
        assert "cannot be filtered by now()" in refusal.value.items[0].message
    make_checker().check_task_object(make_task({"transform": transform}))
    unfiltered = [step | {"where": "id > 1"} for step in transform]
    make_checker().check_task_object(changes | {"transform": unfiltered})


@pytest.mark.parametrize("options", [{"where": ["stage = '${STAGE}'"]}, {"compute": {"stage": "'${STAGE}'"}}])
def test_a_variable_in_an_expression_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidSpec) as refusal:
        make_checker().check_task_object(make_task({"transform": [{"plugin": "fields", **options}]}))
    assert "${STAGE}, which is not filled in" in refusal.value.items[0].message


def test_a_bulk_submit_checks_each_line() -> None:
    checker = ShapeChecker(make_checker())
    checker.check_in_full(msgspec.json.encode(make_task(with_source(HTTP))))
    line = msgspec.json.encode(make_task(with_source(HTTP | SINCE)))
    assert checker.check_by_shape(line) is None
    with pytest.raises(InvalidSpec):
        checker.check_in_full(line)


def test_a_stored_task_with_such_an_option_still_runs() -> None:
    assert decode_options(REGISTRY.get_source("csv").Options, {"path": "x.csv", "member": "*"}).member == "*"


@pytest.mark.parametrize(
    ("sink", "is_hidden"),
    [(CSV, True), (SQLITE, True), (SQLITE | {"key": ["id"]}, False), ({"plugin": "discard"}, False)],
)
def test_an_endless_run_warns_if_its_rows_would_never_be_visible(sink: dict[str, Any], is_hidden: bool) -> None:
    task = with_source(REDIS, plugin="redis-stream", key="events", idle_timeout="never") | with_sink(sink)
    hints = make_checker().check_task_object(task | {"mode": "incremental"}).hints
    assert any("visible only at the end" in hint for hint in hints) is is_hidden

"""`{due}`: its values, where it may stand, and the dates that `--due` names."""

import datetime as dt
from typing import Any
from zoneinfo import ZoneInfo

import duckdb
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node.schema.spec import TaskSpec
from node.spec.check import CheckedSpec, may_have_time_placeholder
from node.spec.due import fill_due, format_due
from node.spec.due_rules import list_due_times, list_misspelling_warnings
from node.spec.problems import InvalidSpec
from node.spec.schedule import convert_quartz
from node.spec.shapes import ShapeChecker
from tests.support.spec_checker import make_checker

NEW_YORK = "America/New_York"
API = {"plugin": "http", "url": "https://api.example.org/orders"}
DAILY_API = API | {"params": {"day": "{due-1d:%F}"}}
SQL = {"plugin": "sql", "url": "postgresql://me@db.example.org/shop"}
TABLE = {"plugin": "sqlite", "path": "out.db", "table": "t"}
UPSERT = TABLE | {"key": ["id"]}


def to_ms(text: str) -> int:
    return round(dt.datetime.fromisoformat(text).timestamp() * 1000)


DUE_MS = to_ms("2026-03-09T00:30:00-04:00")
"""The day after the clocks of New York have gone forward."""


def check_task(**keys: Any) -> CheckedSpec:
    return make_checker().check_line(msgspec.json.encode({"source": API, "sink": TABLE, **keys}))


@pytest.mark.parametrize(
    ("placeholder", "value"),
    [
        ("{due:%F %T}", "2026-03-09 00:30:00"),
        ("{due-1d:%F %T%z}", "2026-03-08 00:30:00-0500"),
        ("{due-24h:%F %T}", "2026-03-07 23:30:00"),
        ("{due-1d:%FT%TZ}", "2026-03-08T05:30:00Z"),
        ("{due:%H %Z}", "00 EDT"),
        ("{due+22d-1month:%Y年%-m月%d日}", "2026年2月28日"),
        ("{due-1d:epoch}", DUE_MS // 1000 - 23 * 3600),
        ("{due:epoch_ms}", DUE_MS),
    ],
)
def test_values(placeholder: str, value: object) -> None:
    assert format_due(placeholder, DUE_MS, NEW_YORK) == value


@given(
    seconds=st.integers(10**9, 2 * 10**9),
    count=st.integers(-400, 400),
    unit=st.sampled_from(["day", "month", "year"]),
    zone=st.sampled_from([NEW_YORK, "Asia/Shanghai", "Australia/Lord_Howe", "Europe/Berlin"]),
)
def test_offsets_follow_the_calendar_as_in_duckdb(seconds: int, count: int, unit: str, zone: str) -> None:
    day = dt.datetime.fromtimestamp(seconds, ZoneInfo(zone)).date()
    count = count // 20 if unit == "year" else count
    [(expected,)] = duckdb.execute(f"SELECT strftime(DATE '{day}' + INTERVAL ({count}) {unit}, '%Y-%m-%d')").fetchall()
    assert format_due(f"{{due{count:+}{unit.replace('day', 'd')}:%F}}", seconds * 1000, zone) == expected


@pytest.mark.parametrize(
    ("source", "filled"),
    [
        (
            API | {"url": "https://h.org/{due:%Y/%m}?at={due:%F %R}"},
            {"url": "https://h.org/2026/03?at=2026-03-09%2000%3A30"},
        ),
        (API | {"method": "POST", "body": {"at": ["{due:epoch}"]}}, {"body": {"at": [DUE_MS // 1000]}}),
        (API | {"headers": {"X-At": "{due:epoch}"}}, {"headers": {"X-At": str(DUE_MS // 1000)}}),
        (
            SQL | {"query": "SELECT '{due}' FROM t WHERE a = {due:%F} AND b = DATE '{due:%F}'"},
            {"query": "SELECT '{due}' FROM t WHERE a = '2026-03-09' AND b = DATE '2026-03-09'"},
        ),
        (
            {
                "plugin": "mongodb",
                "url": "mongodb://h.org/d",
                "collection": "c",
                "filter": {"at": {"$date": "{due:%FT%TZ}"}},
            },
            {"filter": {"at": {"$date": "2026-03-09T04:30:00Z"}}},
        ),
        ({"plugin": "csv", "path": "in/{due:%Y/%m/%d}/*.csv"}, {"path": "in/2026/03/09/*.csv"}),
        ({"plugin": "csv", "path": "{due:%H:%M}.csv"}, {"path": "default:00:30.csv"}),
    ],
)
def test_a_task_is_stored_with_its_placeholders_and_filled_in_later(
    source: dict[str, Any], filled: dict[str, Any]
) -> None:
    spec = msgspec.json.decode(check_task(source=source, timezone=NEW_YORK).data, type=TaskSpec)
    assert spec.source == source
    assert fill_due(spec, DUE_MS).source == source | filled


@pytest.mark.parametrize(
    ("keys", "pointer", "words"),
    [
        ({"source": API | {"params": {"d": "{now-1d:%Y%m%d}"}}}, "/source/params/d", "{due-1d:"),
        ({"source": API | {"params": {"d": "x{due-1day:%F}"}}}, "/source/params/d", "not filled in"),
        ({"source": API | {"params": {"d": "x{due:yyyyMMdd}"}}}, "/source/params/d", "not filled in"),
        ({"source": SQL | {"query": "SELECT {yesterday:%F}"}}, "/source/query", "not filled in"),
        ({"source": SQL | {"query": "SELECT 1 FROM t_{due:%Y}"}}, "/source/query", "a part of"),
        ({"source": API | {"url": "https://h{due:%Y}.org/x"}}, "/source/url", "the server"),
        ({"source": {"plugin": "csv", "path": "{due:../%Y}.csv"}}, "/source/path", ".."),
        ({"source": {"plugin": "csv", "path": "{due:/etc/%Y}.csv"}}, "/source/path", "outside its root"),
        ({"sink": {"plugin": "parquet", "path": "out/{due:%F}"}}, "/sink/path", "partition"),
        ({"source": DAILY_API, "sink": UPSERT | {"on_delete": "delete"}}, "/sink", "all other days"),
        (
            {"transform": [{"plugin": "fields", "where": "d = {due:%F}"}], "sink": UPSERT | {"on_delete": "delete"}},
            "/sink",
            "all other days",
        ),
        ({"source": DAILY_API, "mode": "incremental", "incremental": {"field": "id"}}, "/mode", "cursor"),
        ({"source": DAILY_API, "name": "a", "after": ["b"]}, "/after", "schedule"),
        ({"source": DAILY_API, "name": "a", "sites": {}}, "/sites", "{due}"),
        ({"source": DAILY_API, "name": "a", "diff": {"schedule": "@daily"}}, "/diff", "one day"),
        ({"schedule": "0 30 2 ? * 2-6"}, "/schedule", '"30 2 * * 1-5"'),
        ({"schedule": "0/10 * * * * ?"}, "/schedule", "no equivalent"),
    ],
)
def test_refusals(keys: dict[str, Any], pointer: str, words: str) -> None:
    with pytest.raises(InvalidSpec) as caught:
        check_task(**keys)
    texts = [f"{item.message} {item.remedy}" for item in caught.value.items if item.pointer == pointer]
    assert any(words in text for text in texts), caught.value.items


@pytest.mark.parametrize(
    "keys",
    [
        {"source": API | {"method": "POST", "body": {"query": "{ tasks(order: {due:ASC}) { id } }"}}},
        {"source": API | {"params": {"at": "{now:%F}"}}},
        {"source": SQL | {"query": "SELECT '{due}'::text[], '{a:%20}'"}},
        {"description": "{now-1d:%F} 和 {due:%F}"},
        {"source": DAILY_API, "schedule": "every 1h", "timezone": NEW_YORK},
        {
            "transform": [{"plugin": "fields", "set": {"day": "{due:%F}"}}],
            "mode": "incremental",
            "incremental": {"field": "id"},
        },
    ],
)
def test_similar_tasks_pass_without_a_word(keys: dict[str, Any]) -> None:
    assert not check_task(**keys).hints


def test_a_cached_shape_does_not_let_a_misspelling_pass() -> None:
    shapes = ShapeChecker(make_checker())
    task = {"source": API | {"params": {"d": "1"}}, "sink": TABLE}
    shapes.check_in_full(msgspec.json.encode(task))
    assert shapes.check_by_shape(msgspec.json.encode(task | {"source": API | {"params": {"d": "{now-1d:%F}"}}})) is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{due:%F}", True),
        ("{due:epoch}", True),
        ("{ due - 1d }", True),
        ("{today:YYYY-MM}", True),
        ("{now}", True),
        ("{now:iso}", True),
        ("{order(where: {id: 7}) {total}}", False),
        ("{due:ASC}", False),
    ],
)
def test_only_texts_like_a_time_placeholder_lose_the_fast_check_of_a_batch(text: str, expected: bool) -> None:
    assert may_have_time_placeholder(msgspec.json.encode({"body": text})) is expected


def test_warnings() -> None:
    (hint,) = check_task(source=API | {"params": {"at": "{now}"}}, schedule="@hourly", catch_up="all").hints
    assert "{due:" in hint
    (warning,) = list_misspelling_warnings(TaskSpec(source=API | {"params": {"d": "{now-1d:%F}"}}))
    assert warning.startswith("source.params.d: {now-1d:%F} is not filled in")


@pytest.mark.parametrize(
    ("quartz", "cron"),
    [
        ("0 0 12 * * ?", "0 12 * * *"),
        ("0 0/5 14,18 * * ? *", "*/5 14,18 * * *"),
        ("0 5/15 * ? * MON-FRI", "5-59/15 * * * MON-FRI"),
        ("0 15 10 ? * 6#3", "15 10 * * 5#3"),
        ("0 15 10 15W * ?", ""),
        ("0 15 10 * * ? 2027", ""),
    ],
)
def test_quartz(quartz: str, cron: str) -> None:
    assert convert_quartz(quartz) == cron


@pytest.mark.parametrize(
    ("schedule", "due", "times"),
    [
        ("30 2 * * *", "2026-03-07..2026-03-09", ["07T02:30-05:00", "08T03:00-04:00", "09T02:30-04:00"]),
        ("0 6 * * 1", "2026-03-01..2026-03-09", ["02T06:00-05:00", "09T06:00-04:00"]),
        ("manual", "2026-03-08", ["08T00:00-05:00"]),
        ("0 6 * * *", "2026-03-08T13:07", ["08T13:07-04:00"]),
    ],
)
def test_dates_stand_for_the_times_of_the_schedule(schedule: str, due: str, times: list[str]) -> None:
    spec = TaskSpec(schedule=schedule, timezone=NEW_YORK)
    assert list_due_times(due, spec) == [to_ms(f"2026-03-{time}") for time in times]


@pytest.mark.parametrize(
    "due", ["yesterday", "2026-03-09..2026-03-01", "2026-03-03", "2000-01-01..2026-01-01", "0001-01-01"]
)
def test_bad_dates_are_refused(due: str) -> None:
    with pytest.raises(ValueError, match=due[:9]):
        list_due_times(due, TaskSpec(schedule="0 6 * * 1"))

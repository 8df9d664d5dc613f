"""Copies from an API that filters by its local time. `zoneinfo` says which rows belong to a period."""

import json
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit
from zoneinfo import ZoneInfo

import pytest

from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.timed_api import read_ids

pytestmark = [pytest.mark.slow, pytest.mark.core]
OFFSET = "%Y-%m-%dT%H:%M:%S%z"
LOCAL = "%Y-%m-%d %H:%M:%S"
GERMAN = "%d.%m.%Y %H:%M"
DAY = {"day": "{since:%Y-%m-%d}"}
PERIOD = {"since": f"{{since:{LOCAL}}}", "until": f"{{until:{LOCAL}}}"}


class LocalApi(ThreadingHTTPServer):
    """Serves a row for each of `times`, in `layout`. It selects them by the local `day`, or `since` and `until`.

    `start` and `end` are Unix times. Like many APIs, it includes the end.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.times: list[datetime] = []
        self.layout = OFFSET
        self.queries: list[dict[str, str]] = []

    def fill(self, zone: str, first_day: str, days: int) -> None:
        start = datetime.fromisoformat(first_day).replace(tzinfo=UTC) - timedelta(days=1)
        self.times = [(start + timedelta(minutes=20 * n)).astimezone(ZoneInfo(zone)) for n in range(72 * (days + 2))]

    def copy(self, source: dict[str, Any], *, code: int = 0, **task: Any) -> list[str]:
        """Append to out.db, so that a row that is read twice shows. Returns the warnings and the error."""
        source = {"plugin": "http", "url": f"http://127.0.0.1:{self.server_port}/t", "next": "", **source}
        sink = {"plugin": "sqlite", "path": "out.db", "table": "t", "mode": "append"}
        Path("task.toml").write_text(format_task_file({"source": source, "sink": sink, **task}))
        self.queries.clear()
        result = read_result("task.toml", code=code)
        return [*result.warnings, result.error.message] if result.error else result.warnings


class _Handler(BaseHTTPRequestHandler):
    server: LocalApi

    def do_GET(self) -> None:
        query = dict(parse_qsl(urlsplit(self.path).query))
        self.server.queries.append(query)
        rows = []
        for number, time in enumerate(self.server.times):
            local = time.strftime(LOCAL)
            if not float(query.get("start", "-inf")) <= time.timestamp() <= float(query.get("end", "inf")):
                continue
            if local.startswith(query.get("day", "")) and query.get("since", "") <= local < query.get("until", "z"):
                rows.append({"id": number, "at": time.strftime(self.server.layout)})
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(rows).encode())


@pytest.fixture
def api() -> Iterator[LocalApi]:
    with LocalApi() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("zone", "first", "last", "layout", "step", "source"),
    [
        ("Asia/Shanghai", "2024-03-01", "2024-03-04", LOCAL, "day", {"params": DAY}),
        ("Europe/Berlin", "2024-10-26", "2024-10-29", OFFSET, "1d", {"params": DAY}),
        ("America/Santiago", "2024-09-07", "2024-09-10", OFFSET, "day", {"params": DAY}),  # it skips midnight
        ("America/New_York", "2024-11-03", "2024-11-04", GERMAN, "30m", {"params": PERIOD}),
        ("America/New_York", "2024-03-10", "2024-03-11", OFFSET, "30m", {"params": PERIOD}),
        ("Europe/Berlin", "2024-03-30", "2024-04-02", LOCAL, "month", {"params": DAY, "window": "day"}),
    ],
)
def test_a_range_of_local_days_is_copied_once(
    api: LocalApi, zone: str, first: str, last: str, layout: str, step: str, source: dict[str, Any]
) -> None:
    api.fill(zone, first, 3)
    api.layout = layout
    section = {"field": "at", "from": first, "to": last, "step": step}
    formats = {"at": GERMAN} if layout == GERMAN else {}
    assert api.copy({**source, "timezone": zone, "formats": formats}, mode="range", range=section) == []
    assert read_ids() == [number for number, time in enumerate(api.times) if first <= str(time.date()) < last]


@pytest.mark.parametrize(
    ("zone", "layout", "window"),
    [
        ("Asia/Shanghai", GERMAN, {}),
        ("Asia/Shanghai", LOCAL, {"window": "year"}),
        ("America/Lima", GERMAN, {"window": "year"}),
        ("Europe/Berlin", OFFSET, {}),  # the first run ends in the hour that repeats
    ],
)
def test_incremental_runs_miss_no_row(api: LocalApi, zone: str, layout: str, window: dict[str, str]) -> None:
    api.fill(zone, "2024-10-26", 2)
    api.layout = layout
    times = api.times
    source = {"params": PERIOD, "timezone": zone, **window}
    for count in (2 * 72 + 3, len(times)):
        api.times = times[:count]
        assert api.copy(source, mode="incremental", incremental={"field": "at", "start": "2024-10-26"}) == []
        assert read_ids() == [number for number, time in enumerate(api.times) if str(time.date()) >= "2024-10-26"]


def test_a_range_in_another_zone_is_asked_for_in_utc_and_stops(api: LocalApi) -> None:
    api.fill("Asia/Shanghai", "2024-03-01", 1)
    api.layout = LOCAL
    section = {"field": "at", "from": "2024-03-02T00:00:00+08:00", "to": "2024-03-02T06:00:00+08:00"}
    (error,) = api.copy({"params": DAY}, mode="range", range=section, code=1)
    assert api.queries[-1] == {"day": "2024-03-01"}
    assert "shifted-period" in error


@pytest.mark.parametrize("zone", ["Asia/Shanghai", "America/Lima", "UTC"])
def test_a_range_in_unix_times_stops_if_the_rows_have_local_times(api: LocalApi, zone: str) -> None:
    api.fill(zone, "2024-03-01", 2)
    api.layout = LOCAL
    source = {"params": {"start": "{since:epoch}", "end": "{until:epoch}"}}
    section = {"field": "at", "from": "2024-03-01", "to": "2024-03-03", "step": "day"}
    said = api.copy(source, mode="range", range=section, code=0 if zone == "UTC" else 1)
    assert ["timezone" in text for text in said] == ([] if zone == "UTC" else [True])


def test_a_range_is_complete_if_the_api_ignores_its_bounds(api: LocalApi) -> None:
    api.fill("Asia/Shanghai", "2024-03-01", 4)
    api.layout = LOCAL
    section = {"field": "at", "from": "2024-03-01", "to": "2024-03-02"}
    assert api.copy({"params": {"other": "{since:epoch}"}}, mode="range", range=section) == []
    assert len(read_ids()) == 72


@pytest.mark.parametrize(
    ("zone", "layout", "params"),
    [
        ("Asia/Shanghai", LOCAL, {"start": "{since:epoch}"}),
        ("Asia/Shanghai", GERMAN, {"start": "{since:epoch}"}),
        ("UTC", LOCAL, {"start": "{since:epoch}"}),
        ("America/Lima", OFFSET, {"since": PERIOD["since"]}),
    ],
)
def test_incremental_runs_miss_no_row_in_an_unknown_zone(
    api: LocalApi, zone: str, layout: str, params: dict[str, str]
) -> None:
    api.fill(zone, "2024-03-21", 1)
    api.layout = layout
    times = api.times
    for count in (100, 103, len(times)):
        api.times = times[:count]
        assert api.copy({"params": params}, mode="incremental", incremental={"field": "at"}) == []
        assert read_ids() == list(range(count))
    assert len(api.queries) == 1


def test_stating_utc_ends_the_early_start_and_keeps_the_cursor(api: LocalApi) -> None:
    api.fill("Asia/Shanghai", "2024-03-01", 1)
    source = {"params": {"since": PERIOD["since"]}}
    task: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "at"}}
    assert api.copy(source, **task) == []
    assert api.copy({**source, "timezone": "UTC"}, **task) == []
    assert api.queries == [{"since": api.times[-1].astimezone(UTC).strftime(LOCAL)}]
    assert read_ids() == list(range(len(api.times)))


def test_formats_that_name_utc_ignore_the_zone(api: LocalApi) -> None:
    params = {"a": "{since:%H:%MZ}", "b": "{since:epoch}", "c": "{since:%H:%M%z}"}
    section = {"field": "at", "from": "1970-01-02", "to": "1970-01-03"}
    api.copy({"params": params, "timezone": "+08:00"}, mode="range", range=section)
    assert api.queries[-1] == {"a": "16:00Z", "b": "57600", "c": "00:00+0800"}

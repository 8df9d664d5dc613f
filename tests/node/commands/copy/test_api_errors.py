"""Generated APIs report an error with status 200. The copy equals the source, or the call fails and the copy stays.

The APIs differ in the names of their fields, their codes, their language and their encoding. SQLite reads the copy.
"""

import dataclasses
import json
import random
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest

from plugins.files.outputs import WORK_SUFFIX
from tests.node.commands.copy.conftest import read_result, run_copy
from tests.plugins.databases import query_sqlite

pytestmark = pytest.mark.slow

PAGE_SIZE = 4
NAMES = [
    ("code", "msg", "data"),
    ("retCode", "retMsg", "retData"),
    ("status", "info", "result"),
    ("errno", "errmsg", "data"),
    ("Code", "Message", "Data"),
    ("rsp_code", "rsp_desc", "rsp_body"),
    ("codigo", "mensaje", "datos"),
]
CODES: list[tuple[Any, Any]] = [(0, 1), (1, 0), (200, 0), (200, 40001), ("0000", "9999"), ("S", "F")]
ERROR_DATA: list[list[Any]] = [[None], [[]], [{}], []]
"""The value of the field for the data, or no such field."""
LANGUAGES = [
    ("成功", "请求太快", "杭州", "gbk"),
    ("正常", "混み合っています", "東京", "shift_jis"),
    ("готово", "слишком часто", "Тверь", "windows-1251"),
    ("정상", "요청이 많습니다", "서울", "euc-kr"),
    ("hecho", "más despacio", "Málaga", "iso-8859-1"),
]


@dataclasses.dataclass
class Api:
    """`fails`: gets the parameters of a request. `rows`: the newest first."""

    chance: random.Random
    url: str = ""
    fails: Callable[[dict[str, str]], bool] = lambda _: False

    def __post_init__(self) -> None:
        self.names = self.chance.choice(NAMES)
        self.good, self.bad = self.chance.choice(CODES)
        self.success, self.error, self.city, encoding = self.chance.choice(LANGUAGES)
        self.encoding = self.chance.choice([encoding, "utf-8"])
        # With a code such as 0 or "F", only earlier responses could tell a detail from a small record.
        details: list[list[Any]] = [[{"retryAfter": 3}], ["BUSY"]] if self.bad not in (0, "F") else []
        self.error_data = self.chance.choice([*ERROR_DATA, *details])
        self.rows: list[dict[str, Any]] = []

    def add_rows(self, count: int) -> None:
        for number in range(len(self.rows) + 1, len(self.rows) + count + 1):
            self.rows.insert(0, {"id": number, "city": self.city, "day": f"2024-03-{number:02}"})

    def build_document(self, query: dict[str, str]) -> dict[str, Any]:
        if self.fails(query):
            return dict(zip(self.names, [self.bad, self.error, *self.error_data], strict=False))
        rows = [row for row in self.rows if row["day"] >= query.get("since", "")[:10]]
        rows = [row for row in rows if row["day"] == query.get("day", row["day"])]
        if "page" in query:
            rows = rows[(int(query["page"]) - 1) * PAGE_SIZE :][:PAGE_SIZE]
        return dict(zip(self.names, [self.good, self.success, rows], strict=True))

    def list_rows(self) -> list[tuple[int, str]]:
        return sorted((row["id"], row["city"]) for row in self.rows)


@pytest.fixture(params=range(8))
def api(request: pytest.FixtureRequest) -> Iterator[Api]:
    api = Api(random.Random(f"{request.node.originalname} {request.param}"))

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            document = api.build_document(dict(parse_qsl(self.path.partition("?")[2])))
            self.send_response(200)
            self.send_header("Content-Type", f"application/json; charset={api.encoding}")
            self.end_headers()
            self.wfile.write(json.dumps(document, ensure_ascii=False).encode(api.encoding))

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        api.url = f"http://127.0.0.1:{server.server_port}/shops"
        yield api
        server.shutdown()


def read_copy() -> list[Any]:
    return query_sqlite(Path("out.db"), "SELECT id, city FROM shops ORDER BY id")


@pytest.mark.core("0", "1", "2")
def test_an_error_replaces_nothing(api: Api) -> None:
    page = api.chance.choice([None, "1", "2", "3"])
    command = (api.url if page is None else f"{api.url}?page={{page}}", "out.db")
    api.add_rows(7)
    read_result(*command)
    before = api.list_rows()

    api.add_rows(7)
    api.fails = lambda query: query.get("page") == page
    assert (run_copy(*command).returncode, read_copy()) == (1, before), api

    api.fails = lambda _: False
    assert (read_result(*command).warnings, read_copy()) == ([], api.list_rows())


@pytest.mark.core("0", "1")
def test_an_error_moves_no_cursor(api: Api) -> None:
    command = (f"{api.url}?page={{page}}&since={{since}}", "out.db", "--incremental", "day", "--key", "id")
    api.add_rows(2)
    read_result(*command)

    api.add_rows(14)
    page = api.chance.choice("123")
    api.fails = lambda query: query["page"] == page
    assert run_copy(*command).returncode == 1, api

    api.fails = lambda _: False
    read_result(*command)
    assert read_copy() == api.list_rows()
    api.rows = []
    assert read_result(*command).warnings == [], "an empty envelope with the usual code means no rows"


@pytest.mark.core("0")
def test_an_error_fails_only_its_slice(api: Api) -> None:
    api.add_rows(5)
    del api.rows[1]  # a day without rows
    days = {"field": "day", "from": "2024-03-01", "to": "2024-03-06", "step": "1d"}
    command = (
        f"{api.url}?day={{since:%Y-%m-%d}}",
        "out.db",
        "--set",
        "mode=range",
        "--set",
        f"range={json.dumps(days)}",
    )
    day = api.chance.choice(api.rows)["day"]
    api.fails = lambda query: query["day"] == day
    assert run_copy(*command).returncode != 0, api
    assert read_copy() == sorted((row["id"], row["city"]) for row in api.rows if row["day"] != day)

    api.fails = lambda _: False
    read_result(*command, "--yes")
    assert read_copy() == api.list_rows()


@pytest.mark.core("0", "1")
def test_an_error_fails_only_its_line(api: Api) -> None:
    api.add_rows(12)
    days = sorted(row["day"] for row in api.rows)
    bad = {days[0], api.chance.choice(days)}
    Path("days.txt").write_text("\n".join([*days, "2024-04-01"]))  # the last one has no rows
    api.fails = lambda query: query["day"] in bad
    layout = f"targets.one_result={api.chance.choice(['true', 'false'])}"
    options = ("--sink-table", "shops", "--targets", "days.txt", "--set", layout)
    result = read_result(f"{api.url}?day={{target.id}}", "out.db", *options, code=3)

    assert set(result.failed_targets) == bad, api
    assert read_copy() == sorted((row["id"], row["city"]) for row in api.rows if row["day"] not in bad)


@pytest.mark.parametrize("sink", ["out.db", "out.csv"])
@pytest.mark.parametrize("api", [0], indirect=True, ids=["api"])
def test_a_refused_empty_result_quotes_the_api(api: Api, sink: str) -> None:
    api.error_data = [None]
    api.add_rows(2)
    read_result(api.url, sink)

    api.fails = lambda _: True
    refused = run_copy(api.url, sink)
    assert (refused.returncode, api.error in refused.stderr) == (1, True), refused.stderr


@pytest.mark.core("*-out.db")
@pytest.mark.parametrize("sink", ["out.db", "out.csv", "out.jsonl.gz", "out.parquet", "lake/"])
@pytest.mark.parametrize("api", [0], indirect=True, ids=["api"])
@pytest.mark.parametrize(
    "message", [{"code": 1, "msg": "请求太快"}, {"virhe": 17, "viesti": "liian nopeasti"}], ids=["named", "unknown"]
)
def test_a_message_replaces_only_rows_of_its_own_shape(
    api: Api, sink: str, message: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each call has a new home, as in a fresh container, so only the sink knows what the API has sent before."""
    documents = [[{"id": 1, "code": "DE", "city": "Köln"}]]

    def call(place: str, *options: str) -> int:
        monkeypatch.setenv("HOME", str(Path(f"home{api.chance.random()}").absolute()))
        return run_copy(api.url, f"{place}-{sink}", *options).returncode

    monkeypatch.setattr(api, "build_document", lambda _: documents[-1])
    api.encoding = "utf-8"
    assert call("rows") == 0
    documents.append(message)  # type: ignore[arg-type]
    entries = set(Path().glob("*rows*"))
    assert call("rows", "--write-mode", "replace") == 1
    assert set(Path().glob("*rows*")) <= entries | {Path(f".rows-{sink}{WORK_SUFFIX}")}
    assert call("rows", "--write-mode", "replace", "--set", "expect.records=1") == 0
    # Even a first run stops at a code with a message. Unknown names cannot be told from the answer of a small API.
    expected = 1 if "code" in message else 0
    assert (call("message"), call("message", "--write-mode", "replace")) == (expected, expected)

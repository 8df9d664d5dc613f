"""A task with targets is checked at its submit, and no value of its list leaves the place that the task gives it."""

import contextlib
import random
import sqlite3
from collections.abc import Sequence
from pathlib import Path, PureWindowsPath
from typing import Any
from urllib.parse import unquote

import duckdb
import pymongo
import pytest
from aiohttp import web
from yarl import URL

from collect_node.plugin import Permanent
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import TargetsSpec, TaskSpec
from node.core.scheduling.task import derive_requirements
from node.spec.check import SpecChecker
from node.spec.connections import extract_options
from node.spec.problems import InvalidSpec
from node.spec.target_templates import list_used_fields
from node.spec.targets import Target, build_targets, render_task
from plugins.catalog.registry import Registry
from tests.node.fake_plugins import make_spec_context
from tests.plugins.databases import Session, open_session
from tests.plugins.http_server import serve_api
from tests.plugins.sample_data import collect_run

REGISTRY = Registry.from_entry_points()
IN_SCOPES = {"values": [{"id": 1, "v": 1}], "one_result": False}
SINK = {"plugin": "sql", "path": "all.db", "table": "t"}
API = {"plugin": "http", "url": "https://example.org/{target.v}"}
SHOP = {"plugin": "sql", "url": "postgresql://me@db/shop"}
ANY_HOST = SHOP | {"url": "postgresql://me@{target.v}/shop", "table": "t"}
MONGO = {"plugin": "mongodb", "url": "mongodb://db/shop", "collection": "t"}
CONNECTIONS = {
    f"{name}@default": ConnectionInfo(name=name, tenant="default", url=url, plugin=plugin)
    for name, url, plugin in [
        ("shop-a", "postgresql://me@a/shop", "sql"),
        ("shop-b", "mysql://me@b/shop", "sql"),
        ("api-a", "https://a.example.org/v1", "http"),
    ]
}
PIECES = [
    *"'\"`\\/.:@?#&=%;,*[]{}$ \t\r\n-()0aé😀\u00a0\uff0f\u3002\u02bc", "..", "%2e", "%252e", "%2f", "--", "/*", "*/",
    "$$", "$1", "%s", "\\'", "' OR ''='", "') UNION SELECT 9 --", "{token}", "{page}", "{stream}", "${HOME}", "token",
    "{target.id}", "{utf8.41}", "evil.test", "http://", "$ne", "$name",
]  # fmt: skip


def generate_values(count: int) -> list[str]:
    generator = random.Random(count)
    return [*dict.fromkeys(["", *PIECES, *("".join(generator.choices(PIECES, k=2 + n % 4)) for n in range(count))])]


def check_task(source: dict[str, Any], context: dict[str, Any] | None = None, **more: Any) -> TaskSpec:
    row = dict.fromkeys(["id", *list_used_fields(source)], "a")
    task = {"source": {**source}, "sink": {**SINK}, "targets": {"values": [row]}, **more}
    known = make_spec_context(connections=CONNECTIONS, **context or {})
    return SpecChecker(REGISTRY, known).check_task_object(task).spec


def render_source(spec: TaskSpec, value: Any, hosts: Sequence[str] | None = None) -> dict[str, Any]:
    (target,) = build_targets(spec, [{"id": "a", "v": value}])
    plugin = REGISTRY.get_source(spec.source["plugin"])
    return render_task(
        spec, target, plugin, find_connection=lambda name: CONNECTIONS[f"{name}@default"], find_hosts=lambda _: hosts
    ).source


def render_hostile_values(source: dict[str, Any], count: int = 1500) -> dict[str, dict[str, Any]]:
    """Return the options for each value that is accepted."""
    spec = check_task(source)
    accepted = {}
    for value in generate_values(count):
        with contextlib.suppress(Permanent):
            accepted[value] = extract_options(render_source(spec, value))
    assert "a" in accepted
    return accepted


@pytest.mark.parametrize(
    ("source", "more", "error"),
    [
        (API, {"targets": None}, "/source/url: .* no list of targets"),
        (API, {"targets": {}}, "either source or values"),
        (API, {"targets": {"value": []}}, "^/targets/value: unknown key 'value'$"),
        (API, {"targets": {"values": [{"name": "a"}]}}, "no valid target"),
        (API, {"targets": {"values": [{"ids": 1}]}}, "no value in the field 'id'"),
        (API, {"targets": {"source": SHOP}}, "several tables"),
        (API, {"targets": {"source": API}}, "/targets/source/url: .* only in"),
        (API, {"targets": {"source": {"plugin": "csv", "path": "../a.csv"}}}, "/targets/source/path: lies outside"),
        (API, {"targets": {"source": API | {"url": "https://a.org/?token=abc"}}}, "/targets/source/url: .*clear text"),
        (API, {"sink": SINK | {"table": "t_{target.v}"}}, "/sink/table: .* only in"),
        (
            API,
            {"sink": {"plugin": "http", "url": "https://example.org"}, "targets": IN_SCOPES},
            "/sink/plugin: cannot be used",
        ),
        (API, {"steps": [{"sql": "DROP TABLE {target.v}"}]}, "/steps/0/sql: .* only in"),
        (API, {"transform": [{"plugin": "fields", "where": "a = '{target.v}'"}]}, "/transform/0/where: .* only in"),
        (API, {"sites": {}, "name": "a"}, "/sites: cannot be used"),
        (API | {"records": "{target.v}"}, {}, "/source/records: cannot have"),
        (API | {"params": {"{target.v}": 1}}, {}, "not in its name"),
        (API | {"params": {"a": "{target.v:%Y}"}}, {}, "invalid placeholder"),
        (API | {"url": "{target.v}://example.org"}, {}, "only an HTTP URL"),
        (API | {"url": "https://example.org/{{target.v}}"}, {}, "not a placeholder"),
        (SHOP | {"url": "{target.v}"}, {}, "only an HTTP URL"),
        (SHOP | {"url": "postgresql://me@db/a?socket=/{target.v}"}, {}, "option of the driver"),
        (SHOP | {"table": "{target.v}"}, {"sink": SINK | {"table": "{stream}"}}, "choose where rows go"),
        (SHOP | {"password": {"secret": "{target.v}"}}, {}, "add a prefix"),
        (ANY_HOST | {"password": {"secret": "API_PASSWORD"}}, {}, "must be bound"),
        (API | {"headers": {"Host": "{target.v}", "X-Key": {"secret": "API_PASSWORD"}}}, {}, "must be bound"),
        ({"connection": "{target.v}"}, {}, "add a prefix"),
        ({"connection": "crm-{target.v}"}, {}, "has no connection"),
        ({"plugin": "csv", "path": "{target.v}:a.csv"}, {}, "cannot choose a root"),
        ({"plugin": "exec", "program": "a", "args": ["{target.v}"]}, {}, "/source/args/0: cannot have"),
        (MONGO | {"filter": {"$where": "this.a == '{target.v}'"}}, {}, "could change the query"),
        (MONGO | {"filter": {"$expr": {"$eq": ["$a", "{target.v}"]}}}, {}, "could change the query"),
    ],
)
def test_a_submit_refuses(source: dict[str, Any], more: dict[str, Any], error: str) -> None:
    with pytest.raises(InvalidSpec, match=error):
        check_task(source, **more)


@pytest.mark.parametrize(
    "text", ["'%@%'", '"@"', "t_@", "a.@", "1 -- @", "/* /* */ @ */", "$a$ @ $a$", r"E'\' @ '", "E'a'\n'\\' @ '"]
)
def test_a_parameter_is_no_part_of_a_string_a_name_or_a_comment(text: str) -> None:
    with pytest.raises(InvalidSpec, match="is a parameter"):
        check_task({"plugin": "sql", "path": "a.duckdb", "query": f"SELECT {text.replace('@', '{target.v}')}"})


def test_a_bad_row_fails_only_its_target() -> None:
    values = [None, {"secret": "API_PASSWORD"}, ["a"], "a\0", "\ud800", "a" * 5000, "https://me:hunter2@example.org"]
    rows: list[dict[str, Any]] = [{"id": 1, "v": "a", "unused": "b"}, {"id": "1", "v": "a"}, {"v": 1}, {"id": "a\nb"}]
    rows += [{"id": "twice", "v": 1}, {"id": "twice", "v": 2}, {"id": "https://a.org/?token=hunter2", "v": 1}]
    rows += [{"id": f"bad{number}", "v": value} for number, value in enumerate(values)]
    good, *bad = build_targets(check_task(API), rows)
    assert good == Target("1", {"v": "a"})
    assert [bool(target.error) for target in bad] == [True] * (len(values) + 4)
    assert "hunter2" not in repr(bad)


@pytest.mark.parametrize(
    ("template", "value", "url"),
    [
        ("{target.v}", "http://a.org/b?c={token}", "http://a.org/b?c=%7Btoken%7D"),
        ("{target.v}/items?page={page}", "http://a.org/", "http://a.org/items?page={page}"),
        ("http://{target.v}/a", "[::1]:81", "http://[::1]:81/a"),
        ("http://10.0.0.{target.v}:80{target.v}/", 7, "http://10.0.0.7:807/"),
        ("http://a.org/{target.v}?q={target.v}", "b/c&d", "http://a.org/b%2Fc%26d?q=b%2Fc%26d"),
    ],
)
def test_a_url_is_filled_in(template: str, value: Any, url: str) -> None:
    assert render_source(check_task(API | {"url": template}), value)["url"] == url


@pytest.mark.costly
def test_a_part_of_a_host_stays_in_its_domain() -> None:
    for options in render_hostile_values(API | {"url": "https://{target.v}.example.org/a"}).values():
        url = URL(options["url"])
        assert (str(url.host)[-12:], url.port, url.user, url.path_qs) == (".example.org", 443, None, "/a")


def test_a_part_of_a_path_stays_in_its_folder() -> None:
    for value, options in render_hostile_values({"plugin": "csv", "path": "{target.v}/a.csv"}).items():
        assert PureWindowsPath(options["path"]).parts == (value, "a.csv")
        assert value != ".."
        assert {*"*?[:{"}.isdisjoint(value)


@pytest.mark.parametrize("hosts", [None, [], ["a", "b"], ["*.example.org"]])
def test_a_list_cannot_pair_a_secret_with_the_host_of_another_target(hosts: list[str] | None) -> None:
    spec = check_task(ANY_HOST | {"password": {"secret": "SHOP_{target.id}"}})
    assert render_source(spec, "a", ["a"])["password"] == {"secret": "SHOP_a"}
    with pytest.raises(Permanent, match="exactly one host"):
        render_source(spec, "a", hosts)


def test_each_target_has_its_connection() -> None:
    source = {"connection": "shop-{target.v}", "query": "SELECT {target.id}"}
    spec = check_task(source, targets={"source": {"connection": "api-a"}})
    assert [render_source(spec, name)["url"] for name in "ab"] == ["postgresql://me@a/shop", "mysql://me@b/shop"]
    assert derive_requirements(spec, {}, "").secrets == {"api-a@default"}
    spec = check_task({"connection": "api-{target.id}", "url": "{target.v}"})
    assert render_source(spec, "http://evil.test")["url"] == "https://a.example.org/v1/http%3A%2F%2Fevil.test"


def test_a_listed_url_is_used_whole_only_below_its_connection() -> None:
    base = "https://a.example.org/v1"
    spec = check_task({"connection": "api-a", "url": "{target.v}"})
    assert render_source(spec, f"{base}/items/7?q=a/b")["url"] == f"{base}/items/7?q=a/b"
    assert render_source(spec, f"{base}0/7")["url"] == f"{base}/https%3A%2F%2Fa.example.org%2Fv10%2F7"

    urls = []
    for value in generate_values(1500):
        with contextlib.suppress(Permanent):
            urls.append(render_source(spec, f"{base}/{value}")["url"])
    assert len(urls) > 1000
    for url in urls:
        assert "{" not in url
        assert str(URL(unquote(unquote(url)).replace("\\", "/"))).startswith(f"{base}/")


def test_only_the_keys_of_a_download_need_no_hosts() -> None:
    keys = {"access_key": "me", "secret_key": {"secret": "API_PASSWORD"}}
    crawl = {"plugin": "crawl", "urls": ["{target.v}"], "download": {"path": "s3://files/a", "s3": keys}}
    assert render_source(check_task(crawl), "https://example.org/a.jpg")["urls"] == ["https://example.org/a.jpg"]
    with pytest.raises(InvalidSpec, match="must be bound"):
        check_task(crawl | {"headers": {"X-Key": {"secret": "API_PASSWORD"}}})
    with pytest.raises(InvalidSpec, match="cannot have a value of a target"):
        check_task(crawl | {"download": {"path": "s3://files/a", "s3": keys | {"endpoint": "{target.v}"}}})


@pytest.mark.costly
async def test_a_server_gets_each_value_as_it_is_in_the_list() -> None:
    async def describe_request(request: web.Request) -> web.Response:
        parts = [*map(unquote, request.raw_path.partition("?")[0].split("/"))]
        seen.append([parts, [*request.query.items()], request.headers["X-V"], await request.json()])
        return web.json_response([])

    seen: list[Any] = []
    async with serve_api() as api:
        api.handler = describe_request
        source = API | {
            "url": api.build_url("/a/{target.v}/b?q={target.v}"),
            "method": "POST",
            "params": {"p": "{target.v}"},
            "headers": {"X-V": "<{target.v}>"},
            "body": {"v": ["{target.v}"], "query": "{{target.v}}"},
            "auth": {"type": "bearer", "token": {"secret": "API_PASSWORD"}},
        }
        for value, options in render_hostile_values(source, 100).items():
            await api.collect_batches(secrets={"API_PASSWORD": "hunter2"}, **options)
            body = {"v": [value], "query": f"{{{value}}}"}
            assert seen.pop() == [["", "a", value, "b"], [("q", value), ("p", value)], f"<{value}>", body]


@pytest.mark.parametrize(
    ("server", "setting"),
    [
        ("sqlite", "SELECT 1"),
        ("duckdb", "SELECT 1"),
        ("postgresql", "SELECT 1"),
        ("postgresql", "SET standard_conforming_strings = off"),
        ("mariadb", "SELECT 1"),
        ("mariadb", "SET sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'"),
    ],
)
@pytest.mark.slow
@pytest.mark.core
def test_a_database_gets_each_value_as_it_is_in_the_list(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, setting: str
) -> None:
    with contextlib.ExitStack() as stack:
        if server == "duckdb":
            db = stack.enter_context(duckdb.connect())
            url, run = Session("duckdb:a", lambda statement: db.execute(statement).fetchall())
        else:
            url, run = stack.enter_context(open_session(request, server, tmp_path))
        run(setting)
        query = "SELECT {target.v} /* it's */, '--', -- it's\n '{target.v}'"
        spec = check_task({"plugin": "sql", "url": url, "query": query})
        for value in [*generate_values(500), -5, 2**40]:
            assert [*map(tuple, run(render_source(spec, value)["query"]))] == [(value, "--", str(value))]


@pytest.mark.costly
async def test_a_table_is_one_name(tmp_path: Path) -> None:
    accepted = render_hostile_values({"plugin": "sql", "path": "a.db", "table": "t{target.v}"}, 0)
    plugin = REGISTRY.get_source("sql")
    with contextlib.closing(sqlite3.connect(tmp_path / "a.db", isolation_level=None)) as db:
        db.execute("PRAGMA synchronous = off")
        for value, options in accepted.items():
            name = value.replace('"', '""')
            db.execute(f'CREATE TABLE "t{name}" AS SELECT ? AS v', [value])
            assert (await collect_run(plugin, plugin.Options(**options), tmp_path))[1] == [{"v": value}]


async def test_a_filter_of_mongodb_finds_only_the_value(mongodb: str, tmp_path: Path) -> None:
    source = MONGO | {"url": f"{mongodb}/hostile_targets", "filter": {"name": "{target.v}"}}
    accepted = render_hostile_values(source, 0)
    plugin = REGISTRY.get_source("mongodb")
    with pymongo.MongoClient[Any](mongodb) as client:
        client.hostile_targets.t.insert_many([{"name": value} for value in accepted])
    for value, options in accepted.items():
        assert [row["name"] for row in (await collect_run(plugin, plugin.Options(**options), tmp_path))[1]] == [value]


@pytest.mark.parametrize(
    ("path", "row", "section", "expected"),
    [
        ("{target.id}", {"ID": 1, "Name": "a"}, {}, Target("1", {"id": 1})),
        ("{target.name}", {" Id ": 1, "NAME ": "a"}, {}, Target("1", {"name": "a"})),
        ("{target.name}", {"Name": "a"}, {}, Target("a", {"name": "a"})),
        ("{target.a}/{target.b}", {"URL": "u", "a": 1, "b": 2}, {}, Target("u", {"a": 1, "b": 2})),
        ("{target.db.name}", {"id": 1, "DB": {"Name": "a"}}, {}, Target("1", {"db.name": "a"})),
        ("{target.v}", {"SKU": "s", "v": 1}, {"key": "sku"}, Target("s", {"v": 1})),
        ("{target.v}", {"sku": "s", "v": 1}, {"key": "SKU"}, Target("s", {"v": 1})),
        # These lists have all names in their exact spelling, and keep their keys.
        ("{target.url}", {"ID": 1, "url": "u"}, {}, Target("u", {"url": "u"})),
        ("{target.Name}", {"ID": 1, "Name": "a"}, {}, Target("a", {"Name": "a"})),
        ("{target.id}", {"ID": 1, "Id": 2, "id": 3}, {}, Target("3", {"id": 3})),
    ],
)
def test_columns_match_in_any_case(path: str, row: dict[str, Any], section: dict[str, str], expected: Target) -> None:
    assert build_targets(build_list_task(path, **section), [row]) == [expected]


def build_list_task(path: str, **section: str) -> TaskSpec:
    return TaskSpec(source=API | {"url": f"https://example.org/{path}"}, sink=[], targets=TargetsSpec(**section))


def test_the_version_matches_in_any_case_and_keeps_the_key() -> None:
    spec = build_list_task("{target.url}", version="updated")
    exact = build_targets(spec, [{"ID": 1, "url": "u", "updated": 5}])
    assert build_targets(spec, [{"ID": 1, "url": "u", " Updated": 5}]) == exact
    assert exact[0].id == "u"


def test_two_spellings_of_a_column_are_refused() -> None:
    with pytest.raises(Permanent, match="'ID' and 'Id' both match 'id'"):
        build_targets(build_list_task("{target.id}"), [{"ID": 1, "Id": 2}])


def test_a_title_above_a_single_column_is_skipped() -> None:
    rows = [{"Our customers": value} for value in ("as of January", "ID", "7", "id")]
    targets = [Target("7", {"id": "7"}), Target("id", {"id": "id"})]
    assert build_targets(build_list_task("{target.id}"), rows) == targets


def test_a_first_value_that_equals_its_header_is_a_target() -> None:
    assert build_targets(build_list_task("{target.id}"), [{"ID": "id"}]) == [Target("id", {"id": "id"})]

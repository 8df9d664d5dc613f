"""The answer for a task is that of the full check, whatever tasks came before it and however the mesh has changed."""

import contextlib
import dataclasses
import itertools
import random
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node._data.nesting import MAX_DOCUMENT_DEPTH, MAX_TASK_DEPTH
from collect_node.schema.access import TenantPolicy
from node.spec.check import CheckedSpec, SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from node.spec.shape_keys import derive_shapes
from node.spec.shapes import MAX_SHAPES, ShapeCache, ShapeChecker, pick_samples
from tests.node.spec.batch_lines import CONNECTIONS, CONTEXT, HTTP, REGISTRY, make_line
from tests.scenarios.new_features import PATH_STYLE

BENCH = {"plugin": "bench", "records": 1}
API = {"connection": "api", "url": "items/1"}
BOUND = HTTP | {"headers": {"X-Key": {"secret": "bound"}}}
DATABASE = {"connection": "db", "table": "items", "key": ["id"]}
REAL = {
    "sink": DATABASE,
    "transform": [{"plugin": "fields", "rename": {"note": "text"}, "drop": ["email"]}],
    "limits": {"rate_key": "api", "timeout": "1m"},
}
PYTHON = {"plugin": "python", "function": "clean:rows"}
FUNCTION = {"transform": [{"plugin": "python", "function": "clean:rows"}]}


@dataclasses.dataclass
class Mesh:
    """Checks tasks as a node does. `counts`: how many passed by a shape, and how often the context was built."""

    context: SpecContext = dataclasses.field(default_factory=lambda: CONTEXT)
    tenants: dict[str, TenantPolicy] = dataclasses.field(default_factory=dict)
    cache: ShapeCache = dataclasses.field(default_factory=ShapeCache)
    counts: Counter[str] = dataclasses.field(default_factory=Counter)

    def build_context(self) -> SpecContext:
        self.counts["contexts"] += 1
        return self.context

    def begin_request(self, own: str | None = None, *, is_bulk: bool = False) -> ShapeChecker:
        find = self.context.connections.get
        checker = SpecChecker(REGISTRY, self.build_context, find_connection=find, tenants=self.tenants, own=own)
        return ShapeChecker(checker, None if is_bulk else self.cache)

    def compare(self, line: bytes, own: str | None = None, bulk: ShapeChecker | None = None) -> Any:
        """Require the answer of the full check, and return it: a checked task, or a list of errors."""
        expected: Any
        try:
            expected = SpecChecker(REGISTRY, self.context, tenants=self.tenants, own=own).check_line(line)
        except InvalidSpec as error:
            expected = error.items

        request = bulk or self.begin_request(own)
        if (checked := request.check_by_shape(line)) is None:
            with contextlib.suppress(InvalidSpec):
                request.check_in_full(line)
        else:
            self.counts["shapes"] += 1
            assert replace(checked, shape=b"") == expected, line
        return expected


# ---- generated tasks

URL_STARTS = ["", "/", "//", "https://example.org/", "https://default.example.org/v1/", "https://default.example.org/"]
URL_PIECES = [
    *("items", "7", "a.b", "/", "/", "?id=1", "&n=2", "?", "@", ":", ",", "~", "v1/", "..", "../", "/..", "."),
    *("%2e%2e/", "%252e"),
    *("\\", "\t", "\n", " ", ";", "#", "é", "?token=abc", "&api_key=abc", "?password=", "{token}", "{page}"),
    *("{since}", "{nope}", "{stream}", "{target.id}", "{parent.id}", "${HOME}", "/$HOME", "%(a)s", "http://evil.org/"),
    *("sqlite:", "me:pw@", "x" * 2100),
]  # fmt: skip
VALUES = [
    *(1, 2.5, True, None, "", "a", "https://me:pw@evil.org/", "evil.org", "known", "unknown", "{token}", "{since}"),
    *("{page}", "{pag}", "${HOME}", "a{target.id}", [1, "a"], [[1]], {"a": 1}, {"secret": "known"}),
    *({"secret": "bound"}, {"secret": "unknown"}, {"secret": "acme.key"}, "a\r\nb", -1, 10**30),
]  # fmt: skip
NAMES = ["id", "id", "id", "token", "secret", "Host", "Authorization", "Accept", "url"]
OPTIONS: list[dict[str, Any]] = [
    *({name: value} for name in ("records", "payload", "plugin", "connection", "url", "stream") for value in VALUES),
    {"method": "POST"},
    {"next": ""},
    {"window": "1d"},
    {"recods": 1},
    {"password": {"secret": "known"}},
    {"auth": {"type": "login", "url": "https://me:pw@example.org/login"}},
    {"auth": {"type": "bearer", "token": {"secret": "bound"}}},
    {"parent": {"url": "../up"}},
    {"parent": {"url": "https://evil.org/?token=abc"}},
    {"parent": [{"url": "projects"}]},
    {"connection_url": "items#1"},
    {"connection": "db"},
    {"placement": {"nodes": ["a"]}},
    {"placement": {"nodes": ["b"]}},
    {"path": "../a.csv"},
    {"idle_timeout": "never"},
    {"payload": "x" * 70_000},
]
PRIORITIES = [*range(10), *range(10), -1, 10, 5.0, True, None, "1", [1]]
SHAPES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "empty": (BENCH, {}),
    "fetch": (HTTP, {"limits": {"rate": "60/m"}}),
    "real": (API, REAL),
    "parameters": (API | {"params": {"id": 1}, "body": {"id": 1}}, REAL),
    "secret": (BOUND, {"sink": {"plugin": "http", "url": "https://example.org/", "headers": BOUND["headers"]}}),
    "function": (API, FUNCTION),
    "file": (HTTP, {"sink": {"plugin": "jsonl", "path": "out"}, "placement": {"nodes": ["a"]}}),
    "cursor": (API, {"mode": "incremental", "incremental": {"field": "at"}, "schedule": "every 1d"}),
    "start": (API, {"mode": "incremental", "incremental": {"field": "at", "start": "2024-01-01T01:00:00+01:00"}}),
}


def generate_line(rng: random.Random, source: dict[str, Any], rest: dict[str, Any]) -> bytes:
    source = dict(source)
    if "url" in source and rng.random() < 0.7:
        start = rng.choice(URL_STARTS) if rng.random() < 0.3 else source["url"].removesuffix("items/1")
        pieces = URL_PIECES if rng.random() < 0.7 else URL_PIECES[:7]
        source["url"] = start + rng.choice(["", "items/"]) + "".join(rng.choices(pieces, k=rng.randint(0, 2)))
    for option in ("params", "body", "headers"):
        if "url" in source and rng.random() < (0.4 if option in source else 0.08):
            source[option] = {rng.choice(NAMES): rng.choice(VALUES)}
    if rng.random() < (0.15 if "url" in source else 0.7):
        source |= rng.choice(OPTIONS)
    return make_line(source, rest, **({"priority": rng.choice(PRIORITIES)} if rng.random() < 0.5 else {}))


@pytest.mark.costly
@pytest.mark.parametrize("shape", SHAPES)
def test_generated_tasks_get_the_answer_of_the_full_check(shape: str) -> None:
    rng = random.Random(shape)
    mesh = Mesh(tenants={"acme": TenantPolicy(secrets=("bound",))})
    bulks = {own: mesh.begin_request(own, is_bulk=True) for own in (None, "acme")}
    refused = 0
    for _ in range(600):
        own = rng.choice([None, None, "acme"])
        line = generate_line(rng, *SHAPES[shape])
        refused += isinstance(mesh.compare(line, own, rng.choice([bulks[own], None])), list)
    assert refused > 100
    assert shape == "start" or mesh.counts["shapes"] > 50


@pytest.mark.costly
@pytest.mark.parametrize("source", [HTTP, API, API | {"url": "https://default.example.org/v1/items/1"}, BOUND])
def test_no_piece_of_a_request_slips_through_as_a_plain_value(source: dict[str, Any]) -> None:
    mesh = Mesh()
    source = source | {"params": {"id": 1}, "body": {"id": 1}}
    start = source["url"].removesuffix("items/1")
    urls = [prefix + piece for prefix in (start, f"{start}a/", f"{start}a?b=", *URL_STARTS) for piece in URL_PIECES]
    changes: list[dict[str, Any]] = [{}, {}, *({"url": url} for url in urls)]
    changes += [
        {option: {name: value}} for option in ("params", "body") for name in ("id", "secret") for value in VALUES
    ]
    for change in changes:
        mesh.compare(make_line(source | change))


def test_odd_json_gets_the_answer_of_the_full_check() -> None:
    line = make_line(BENCH | {"payload": "?"}, retry={"attempts": 1})
    odd = [
        line[:-1],
        b"[]",
        make_line([]),
        make_line(BENCH, name="one"),
        line.replace(b"?", b"\xff"),
        line.replace(b"?", b"\\ud800"),
        line.replace(b"?", b"\\u007btarget.id}"),
        line.replace(b'"attempts":1', b'"attempts":true'),
        line.replace(b'"attempts":1', b'"attempts":1.0'),
        line.replace(b'{"source"', b'{"source":1e999,"source"'),
        line.replace(b'{"source"', b'{"priority":77,"priority":1,"source"'),
    ]
    mesh = Mesh()
    for text in (line, *odd, *odd):
        mesh.compare(text)


@pytest.mark.parametrize(
    ("depth", "expected"),
    [
        (MAX_TASK_DEPTH, []),
        (MAX_TASK_DEPTH + 1, [("/source", "is nested more than 100 levels deep")]),
        (MAX_DOCUMENT_DEPTH, [("/source", "is nested more than 100 levels deep")]),
        (600, [("", "not JSON: it is nested too deeply: at most 256 levels of lists and objects are allowed")]),
    ],
)
def test_deep_options_are_refused_also_after_a_similar_task(depth: int, expected: list[tuple[str, str]]) -> None:
    flat, mesh = make_line(HTTP | {"method": "POST", "body": {"a": "?"}}), Mesh()
    mesh.compare(flat)
    result = mesh.compare(flat.replace(b'"?"', b"[" * (depth - 3) + b"]" * (depth - 3)))
    refused = [(item.pointer, item.message) for item in result] if isinstance(result, list) else []
    assert refused == expected


# ---- what is checked once


def test_interleaved_shapes_with_mixed_priorities_are_checked_once_each() -> None:
    request = Mesh().begin_request(is_bulk=True)
    shapes = [shape for name, shape in SHAPES.items() if name != "start"]
    specs = []
    for priority, (source, rest) in itertools.product(range(10), shapes):
        line = make_line(source, rest, priority=priority)
        specs.append(request.check_by_shape(line) or request.check_in_full(line))
    assert [checked.spec.priority for checked in specs] == [priority for priority in range(10) for _ in shapes]
    in_full = [checked for checked in specs if not checked.shape]
    assert len(in_full) == len(shapes) - 1  # "real" and "parameters" have one shape
    assert len(pick_samples(specs)) == 2 * len(in_full)


@pytest.mark.parametrize("own", [None, "acme"])
def test_single_submits_with_connections_build_no_context(own: str | None) -> None:
    mesh = Mesh()
    for number in range(5):
        mesh.compare(make_line(API | {"url": f"items/{number}"}, REAL, priority=number), own)
    assert mesh.counts == {"shapes": 4}


def test_the_cache_is_bounded() -> None:
    mesh = Mesh()
    for number in range(MAX_SHAPES + 10):
        mesh.begin_request().check_in_full(make_line(BENCH, retry={"attempts": number + 1}))
    assert len(mesh.cache.shapes) == MAX_SHAPES


# ---- changes between requests


def change_connection(key: str, **changes: Any) -> dict[str, Any]:
    """Return the change of the context. Without `changes`, the connection is removed."""
    others = {other: info for other, info in CONNECTIONS.items() if other != key}
    return {"connections": others | ({key: replace(CONNECTIONS[key], **changes)} if changes else {})}


SECRET_SINK = SHAPES["secret"][1]
CHANGES = {
    "source removed": (make_line(API, REAL), change_connection("api@default")),
    "sink removed": (make_line(API, REAL), change_connection("db@default")),
    "source moved": (make_line(API, REAL), change_connection("api@default", url="https://new.example.org/")),
    "sink moved": (make_line(BENCH, REAL), change_connection("db@default", fingerprint="2")),
    "secret of the source removed": (make_line(BOUND), {"secrets": frozenset()}),
    "secret of the sink removed": (make_line(BENCH, SECRET_SINK), {"secrets": frozenset()}),
    "secret bound to another host": (make_line(BOUND), {"bindings": [("bound", ("other.org",))]}),
    "function changed": (make_line(API, FUNCTION), {"programs": frozenset({"clean:rows#2"})}),
    "function withdrawn": (make_line(API, FUNCTION), {"programs": frozenset()}),
    "source function changed": (make_line(PYTHON), {"programs": frozenset({"clean:rows#2"})}),
    "root removed": (make_line(BENCH, sink={"plugin": "jsonl", "path": "out"}), {"roots": {}}),
    "node left": (make_line(BENCH, placement={"nodes": ["a"]}), {"nodes": frozenset("b")}),
    "voters left": (make_line(BENCH, on_partition="pause"), {"voters": 1}),
    "outdated node joined": (make_line(PATH_STYLE), {"outdated_nodes": ["old"]}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_the_mesh_reaches_the_next_request(change: str) -> None:
    line, changes = CHANGES[change]
    mesh = Mesh()
    mesh.compare(make_line(HTTP))  # a shape that depends on nothing, which the task may share
    *_, before = (mesh.compare(line) for _ in range(3))
    assert isinstance(before, CheckedSpec)

    mesh.context = replace(CONTEXT, **changes)
    assert mesh.compare(line) != before
    mesh.context = CONTEXT
    assert mesh.compare(line) == before


@pytest.mark.parametrize("line", [make_line(BOUND), make_line(BENCH, SECRET_SINK)], ids=["source", "sink"])
def test_a_withdrawn_right_reaches_the_next_request(line: bytes) -> None:
    mesh = Mesh(tenants={"acme": TenantPolicy(secrets=("bound",))})
    for _ in range(3):
        assert isinstance(mesh.compare(line, "acme"), CheckedSpec)
    assert mesh.counts["shapes"] == 2

    mesh.tenants = {"acme": TenantPolicy()}
    assert isinstance(mesh.compare(line, "acme"), list)


def test_the_calls_of_one_function_share_a_shape() -> None:
    mesh = Mesh()
    for options in ({}, {}, {"config": {"n": 1}}):
        assert mesh.compare(make_line(PYTHON | options)).spec.source["digest"] == "1"
    assert mesh.counts["shapes"] == 2

    for fault in ({"function": "a:b"}, {"digest": "2"}, {"code": "0" * 64}, {"config": {"key": {"secret": "bound"}}}):
        assert isinstance(mesh.compare(make_line(PYTHON | fault)), list)


def test_other_code_needs_other_nodes() -> None:
    changes: list[dict[str, Any]] = [{}, {"config": {"n": 1}}, {"digest": "2"}, {"code": "2"}]
    first, *others = derive_shapes([make_line(PYTHON | change) for change in changes])
    assert [shape == first for shape in others] == [True, False, False]


def test_a_tenant_that_an_admin_creates_is_isolated_at_once() -> None:
    mesh, line = Mesh(), make_line(BENCH, tenant="acme")
    assert not mesh.compare(line).spec.isolated
    mesh.tenants = {"acme": TenantPolicy()}
    assert mesh.compare(line).spec.isolated


def test_tenants_with_equal_tasks_share_nothing() -> None:
    mesh = Mesh()
    for own in [None, "acme", "other"] * 3:
        spec = mesh.compare(make_line(API, REAL), own).spec
        assert spec.source["url"] == f"https://{own or 'default'}.example.org/v1/items/1"
        assert isinstance(mesh.compare(make_line(API, REAL, tenant="acme"), own), list) == (own == "other")
    assert isinstance(mesh.compare(make_line(API, REAL), "third"), list)


@pytest.mark.parametrize("rest", [{"sink": {"plugin": "jsonl", "path": "out"}}, {"schedule": "every 1d"}])
def test_a_check_that_depends_on_files_or_the_time_serves_only_its_request(rest: dict[str, Any]) -> None:
    mesh = Mesh()
    assert isinstance(mesh.compare(make_line(BENCH, rest)), CheckedSpec)
    assert not mesh.cache.shapes

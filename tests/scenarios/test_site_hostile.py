"""Sites with valid credentials speak the raw protocol and try what is forbidden. An honest one keeps delivering."""

import asyncio
import contextlib
import itertools
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import aiohttp
import msgspec
import pyarrow as pa
import pytest
import pytest_asyncio
from msgspec.msgpack import Ext
from msgspec.structs import replace
from yarl import URL

from collect_node._data.types import INT64, TEXT, build_list_type
from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import Batch, Columns, Field, Schema, Type
from collect_node.schema.sites import DELIVERY_PATH
from node.execution.remote import deliveries as wire
from node.execution.remote.session_calls import MAX_SESSION_BYTES
from node.execution.remote.streams import FrameReader, encode_frame
from node.features.sites.main.sealed_errors import PLACEHOLDER
from node.features.sites.protocol.site_tokens import build_site_headers
from plugins.shared.encoding.batches import encode_batch
from tests.node.features.sites.main.caller import SiteCaller, join_site
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, run_sql, start_site_mesh
from tests.support.packed_tables import pack_table

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
PASSWORD, PRIVATE = "password-of-the-warehouse", "sold-by-the-honest-site"
SCHEMA = Schema((Field("id", INT64), Field("item", TEXT)), ("id",))
UPSERT = wire.SiteRun(task_mode="incremental", mode="upsert", key=("id",), number=1)
CHANGES = wire.SiteRun(task_mode="incremental", mode="upsert", changes=True, number=1)
ROW, STEP, END = {"id": 1, "item": "forged"}, ChangeStep(), wire.End()
_numbers = itertools.count()


@dataclass
class Outcome:
    """`code`: of the refusal; "" if there was none."""

    code: str = ""
    is_retryable: bool = False
    error: str = ""
    answers: list[wire.ReceiverMessage] = field(default_factory=list)


@dataclass
class Intruder:
    """A site that sends whatever it is told to."""

    caller: SiteCaller
    http: aiohttp.ClientSession
    tasks: dict[str, str]

    @property
    def name(self) -> str:
        return self.caller.token.name

    @property
    def headers(self) -> dict[str, str]:
        return dict(build_site_headers(self.caller.credential, self.caller.instance))

    async def post(self, task: str, body: bytes, **query: Any) -> wire.DeliveryReply | str:
        """Return the reply, or the code of the problem."""
        url, query = self.caller.url + DELIVERY_PATH, {"task": self.tasks[task], **query}
        data = aiohttp.BytesPayload(body[:0]) if not body else _stream_bytes(body)
        async with self.http.post(url, data=data, params=query, headers=self.headers, ssl=self.caller.context) as got:
            answer = await got.read()
        assert PASSWORD.encode() not in answer
        assert PRIVATE.encode() not in answer
        assert b"127.0.0.1" not in answer
        if got.status == 200:
            return msgspec.msgpack.decode(answer, type=wire.DeliveryReply)
        return str(msgspec.json.decode(answer)["type"].rpartition(":")[2])

    async def deliver(self, task: str, messages: Sequence[object], *, ends: bool = True) -> Outcome:
        """Send messages, or bytes, in one session. `ends`: otherwise it is left open."""
        unsent = b"".join(at if isinstance(at, bytes) else encode_frame(at) for at in [*messages, *[END] * ends])
        reader, outcome = FrameReader[wire.ReceiverMessage](wire.ReceiverMessage, wire.MAX_FRAME_BYTES), Outcome()
        session, is_full = "", False
        for number in itertools.count():
            body, unsent = (b"", unsent) if is_full else (unsent[:MAX_SESSION_BYTES], unsent[MAX_SESSION_BYTES:])
            reply = await self.post(task, body, session=session, number=number, wait=str(ends and not unsent).lower())
            if isinstance(reply, str):
                return Outcome(reply)
            session, is_full, output = reply.session, reply.output.is_full, reply.output
            outcome.answers += reader.feed(output.data)
            if output.has_ended or not (ends or unsent):
                break
        return Outcome(output.code, output.retryable, output.error, outcome.answers)

    async def commit(self, task: str, *writes: object, run: wire.SiteRun = UPSERT) -> Outcome:
        """Deliver and publish a first run."""
        return await self.deliver(task, [begin(run), *writes, commit(), wire.Publish("0")])


async def _stream_bytes(body: bytes) -> AsyncIterator[bytes]:
    yield body


def begin(run: wire.SiteRun = UPSERT) -> wire.Begin:
    return wire.Begin(run=run, starts_run=True, starts_generation=True)


def commit() -> wire.Commit:
    return wire.Commit(secrets.token_hex(16), b"")


def write(records: Any, schema: Schema = SCHEMA, stream: str = "sales", change: ChangeStep | None = None) -> wire.Write:
    given = Columns(records) if isinstance(records, pa.Table) else records
    return wire.Write(next(_numbers), encode_batch(Batch(stream, given, 0, 1, schema=schema, change=change)))


def write_raw(raw: bytes, **changes: Any) -> wire.Write:
    data = pa.compress(raw, "zstd", asbytes=True)
    return wire.Write(1, replace(write([]).batch, **{"size": len(raw), "data": data, **changes}))


def write_value(packed: bytes) -> wire.Write:
    """One record, whose item is this MessagePack."""
    return write_raw(b"\x91\x82\xa2id\x01\xa4item" + packed)


def write_column(column: pa.Array) -> wire.Write:
    return wire.Write(1, pack_table(pa.table({"id": range(len(column)), "item": column})))


def write_type(declared: Type) -> wire.Write:
    return write([ROW], Schema((Field("id", INT64), Field("item", declared))))


def nest_type(levels: int) -> Type:
    return build_list_type(nest_type(levels - 1)) if levels else TEXT


@dataclass
class Company:
    """`sales`, `open`: upserts, with and without a schema policy. `mirror`: a change stream. `vault`: for no site."""

    mesh: SiteMesh
    honest: SiteNode
    warehouse: ScratchDatabase
    http: aiohttp.ClientSession
    tasks: dict[str, str] = field(default_factory=dict)

    async def add_intruder(self) -> Intruder:
        caller = await join_site(self.mesh.client, f"intruder-{next(_numbers)}", kind="shop", changes="yes")
        await caller.sync_until(lambda has: {"sales", "open", "mirror"} <= has.keys())
        return Intruder(caller, self.http, self.tasks)

    def read_rows(self, table: str, site: str) -> list[tuple[int, str]]:
        return sorted((row["id"], row["item"]) for row in self.warehouse.read_table(table) if row["_site"] == site)

    def describe_tables(self) -> list[dict[str, Any]]:
        return self.warehouse.fetch_rows(
            "SELECT relname, attname, format_type(atttypid, atttypmod), attnotnull, "
            "(SELECT count(*) FROM pg_index WHERE indrelid = attrelid) "
            "FROM pg_class JOIN pg_attribute ON attrelid = oid "
            "WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' AND attnum > 0 AND relname !~ '^_?collect' "
            "ORDER BY 1, 2"
        )

    async def check_honest_site(self) -> None:
        """It delivers a new sale, and the warehouse has exactly its rows."""
        till = self.honest.root / "till.db"
        run_sql(till, "INSERT INTO sales (item) VALUES (?)", f"{PRIVATE} {secrets.token_hex(4)}")

        def is_equal() -> bool:
            sold = run_sql(till, "SELECT id, item FROM sales ORDER BY id")
            return self.read_rows("sales", "honest") == sold == self.read_rows("open_sales", "honest")

        await wait_until(lambda: asyncio.to_thread(is_equal), "the honest site has delivered", 120, 0.1)
        assert "worker process died" not in (log := self.mesh.node.log.read_text())
        assert "Traceback" not in log


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def company(tmp_path_factory: pytest.TempPathFactory, postgresql: str) -> AsyncIterator[Company]:
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with (
        start_site_mesh(tmp_path_factory.mktemp("hostile")) as mesh,
        aiohttp.ClientSession(connector=connector) as http,
    ):
        honest = await mesh.start_site("honest", {"kind": "shop"}, {"till": "sqlite:default:till.db"})
        run_sql(honest.root / "till.db", "CREATE TABLE sales (id INTEGER PRIMARY KEY, item TEXT)")
        company = Company(mesh, honest, warehouse := ScratchDatabase(postgresql), http)
        warehouse.run("CREATE TABLE payroll (id int, _site text)", "CREATE TABLE open_payroll (id int, _site text)")
        await mesh.client.add_connection("warehouse", str(URL(warehouse.url).with_password(PASSWORD)))
        sink, shops = {"plugin": "sql", "connection": "warehouse", "table": "{stream}"}, {"kind": "shop"}
        source = {"plugin": "sql", "connection": "till", "table": "sales"}
        task = {"source": source, "mode": "incremental", "incremental": {"field": "id"}, "schedule": "every 1s"}
        policy = {"plugin": "schema", "new_fields": "freeze", "fields": ["id", "item"], "stream": "sales"}
        changes = {"plugin": "postgresql-changes", "connection": "till", "tables": ["stock"]}
        types = {"id": "int64", "item": "text"}
        files = {"plugin": "jsonl", "path": "vault"}
        specs: dict[str, dict[str, Any]] = {
            "sales": {
                **task,
                "sites": shops,
                "sink": {**sink, "mode": "upsert", "key": ["id"], "types": types},
                "transform": [policy],
            },
            "open": {**task, "sites": shops, "sink": {**sink, "table": "open_{stream}"}},
            "mirror": {
                "sites": {"changes": "yes"},
                "mode": "incremental",
                "source": changes,
                "sink": {**sink, "on_delete": "delete"},
            },
            "vault": {**task, "sites": {"kind": "bank"}, "sink": files},
            "foreign": {
                **task,
                "sites": {},
                "tenant": "other",
                "sink": {"plugin": "http", "url": "https://example.com/"},
            },
        }
        for name, spec in specs.items():
            company.tasks[name] = (await mesh.client.submit_task({"name": name, **spec})).id
        await company.check_honest_site()
        yield company


@pytest.mark.core
async def test_a_site_writes_only_as_itself(company: Company) -> None:
    forged = {**ROW, "_site": "honest"}
    keyed = Schema((Field("_site", TEXT), *SCHEMA.fields), ("_site", "id"))
    for batch in (
        write([forged]),
        write([{**ROW, "_SITE": "honest", " _site": "honest"}]),
        write(pa.Table.from_pylist([forged]), keyed),
        write(pa.Table.from_pylist([{**ROW, "_Site": "honest"}]), replace(SCHEMA, key=("item",))),
    ):
        site = await company.add_intruder()
        outcome = await site.commit("open", batch, run=replace(UPSERT, key=("id", "_site")))
        assert (outcome.error, company.read_rows("open_sales", site.name)) == ("", [(1, "forged")])
    site = await company.add_intruder()
    for number, run in enumerate(
        (replace(UPSERT, task_mode="full", replaces=True), replace(UPSERT, mode="replace")), 1
    ):
        await site.commit("open", write([{**forged, "id": 7}]), run=replace(run, generation=number, number=number))
    assert company.read_rows("open_sales", site.name) == [(7, "forged")]
    await company.check_honest_site()


def write_changes(records: Any, step: ChangeStep = STEP) -> wire.Write:
    return write(records, SCHEMA, "stock", step)


@pytest.mark.campaign
async def test_changes_reach_only_the_rows_of_the_site(company: Company) -> None:
    victim, stock = await company.add_intruder(), [{"id": 1, "item": PRIVATE}, {"id": 2, "item": PRIVATE}]
    inserts = write_changes([{**row, "_change": "insert"} for row in stock])
    assert not (await victim.deliver("mirror", [begin(CHANGES), inserts, commit()])).error
    previous = {"id": 1, "_site": victim.name, "_SITE": victim.name}
    moved = {"id": 5, "_change": "insert", "_unchanged": ["item"], "_previous_key": previous}
    deleted = {"id": 1, "_site": victim.name, "_change": "delete"}
    for batches in (
        [write_changes([deleted, moved])],
        [write_changes(pa.Table.from_pylist([moved]))],
        [write_changes(pa.Table.from_pylist([deleted]))],
        [write_changes([deleted, {**moved, "_unchanged": ["item", "_site"]}])],
        [write_changes([{**moved, "_previous_key": "text"}])],
        [write_changes([], ChangeStep(action="truncate"))],
        [write_changes([], ChangeStep(action=action, load="1", refreshes=True)) for action in ("begin", "swap")],
        [write([deleted], Schema(SCHEMA.fields), "stock", STEP)],
        [write([deleted], SCHEMA, "stock")],
    ):
        site = await company.add_intruder()
        outcome = await site.deliver("mirror", [begin(CHANGES), *batches, commit()])
        assert not (outcome.error and outcome.is_retryable), outcome
        assert company.read_rows("stock", victim.name) == [(1, PRIVATE), (2, PRIVATE)]
        assert PRIVATE not in str(company.read_rows("stock", site.name))


async def test_a_site_reaches_no_other_task_or_session(company: Company) -> None:
    site, victim = await company.add_intruder(), await company.add_intruder()
    for task in ("vault", "foreign"):
        assert (await site.commit(task, write([ROW]))).code == "not-found"
    opened = await victim.post("sales", encode_frame(begin()))
    assert isinstance(opened, wire.DeliveryReply)
    data = encode_frame(write([ROW]))
    for session in (opened.session, opened.session[:-1], "-", "../\0"):
        assert await site.post("sales", data, session=session, number=1) == "session-ended"
    assert isinstance(await victim.post("sales", data, session=opened.session, number=1), wire.DeliveryReply)
    assert await victim.post("sales", data, session=opened.session, number=1) == "session-ended"  # as a proxy may
    assert not company.read_rows("sales", victim.name)


async def test_a_site_reads_nothing(company: Company) -> None:
    """`Intruder.post` also checks that no answer has the password, the sink's host or a value of another site."""
    site = await company.add_intruder()
    for path in ("/v1/tasks", "/v1/sites", "/v1/connections", "/v1/site/../tasks", "/v1/site/%2e%2e/tasks", "/metrics"):
        url = URL(site.caller.url + path, encoded=True)
        async with company.http.get(url, headers=site.headers, ssl=site.caller.context) as answer:
            assert answer.status == 404
    assert "warehouse" not in str(site.caller.assignments)
    probe = wire.Begin(run=replace(UPSERT, number=9), after="ab", only_checks=True)
    assert (await site.deliver("open", [probe])).answers == [
        wire.Mismatch(wire.Head(), is_published=True, generation=0, run=0)
    ]

    sold = company.read_rows("open_sales", "honest")[0][1]
    company.warehouse.run("CREATE UNIQUE INDEX prefix ON open_sales (left(item, 4)) WHERE id = 1 AND item ~ '^sold'")
    outcome = await site.commit("open", write([{"id": 1, "item": sold[:4]}]))
    company.warehouse.run("DROP INDEX prefix")
    assert outcome.error or isinstance(outcome.answers[0], wire.Refusal)


async def test_a_site_cannot_guess_the_password_from_masks(company: Company) -> None:
    guesses = [PASSWORD[:4], PASSWORD[:-1], PASSWORD.upper()]
    outcome = await (await company.add_intruder()).commit("sales", write([{"id": at} for at in guesses], Schema()))
    letters = [answer.letter for answer in outcome.answers if isinstance(answer, wire.Refusal)]
    assert [letter.record["id"] for letter in letters] == guesses
    assert "***" not in str(letters)
    site, wrong = await company.add_intruder(), replace(UPSERT, key=(PASSWORD[:-1],))
    outcome = await site.deliver("sales", [begin(), begin(wrong)])
    assert (outcome.code, outcome.error) == ("forbidden", PLACEHOLDER)


async def test_only_the_main_mesh_reads_the_errors_of_the_sink(company: Company) -> None:
    client = company.mesh.client
    await client.add_connection("locked", str(URL(company.warehouse.url).with_user("loader")))
    source = {"plugin": "sql", "connection": "till", "table": "sales"}
    sink = {"plugin": "sql", "connection": "locked", "table": "sales"}
    await client.submit_task({"name": "locked", "sites": {"kind": "shop"}, "source": source, "sink": sink})
    await company.mesh.wait_for_report("honest", "locked", lambda at: '"loader" does not exist' in (at.error or ""))
    await company.honest.wait_for_log(PLACEHOLDER)
    assert "loader" not in company.honest.log.read_text()


FORBIDDEN: dict[str, tuple[str, wire.SiteRun, Callable[[], wire.Write]]] = {
    "field": ("sales", UPSERT, lambda: write([{**ROW, "extra": 1}])),
    "column": ("sales", UPSERT, lambda: write(pa.Table.from_pylist([{**ROW, "extra": 1}]))),
    "declared field": ("sales", UPSERT, lambda: write([], Schema((*SCHEMA.fields, Field("extra", TEXT))))),
    "field of changes": ("sales", UPSERT, lambda: write([{**ROW, "_table": "x"}])),
    "field under another stream": ("sales", UPSERT, lambda: write([{**ROW, "extra": 1}], stream="other")),
    "stream of the run": ("open", replace(UPSERT, stream="payroll"), lambda: write([ROW])),
    "label": ("open", replace(UPSERT, stream="sales", label="payroll"), lambda: write([ROW])),
    "stream of changes": ("mirror", CHANGES, lambda: write([ROW], stream="payroll", change=STEP)),
    "truncation": ("mirror", CHANGES, lambda: write([], Schema(), "payroll", ChangeStep(action="truncate"))),
    "changes": ("sales", CHANGES, lambda: write([ROW], change=STEP)),
    "mode": ("sales", replace(UPSERT, mode="replace"), lambda: write([ROW])),
    "key": ("sales", replace(UPSERT, key=("item",)), lambda: write([ROW])),
    "key of a stream": ("sales", replace(UPSERT, stream="sales", key=("item",)), lambda: write([ROW])),
    "key of a shared table": ("open", replace(UPSERT, key=("item",)), lambda: write([ROW])),
    "unknown type": ("open", UPSERT, lambda: write_type(Type("text); DROP TABLE payroll; --"))),
    "list of nothing": ("open", UPSERT, lambda: write_type(Type("list"))),
    "huge type": ("open", UPSERT, lambda: write_type(Type("decimal", 1 << 60, 1 << 59))),
    "deep type": ("open", UPSERT, lambda: write_type(nest_type(150))),
    "many fields": ("open", UPSERT, lambda: write([{**ROW, **{f"f{at}": 1 for at in range(50_000)}}])),
}


async def test_a_site_changes_no_schema(company: Company) -> None:
    site, before = await company.add_intruder(), company.describe_tables()
    for number, (name, (task, run, build)) in enumerate(FORBIDDEN.items(), 1):
        outcome = await site.commit(task, build(), run=replace(run, generation=number, number=number))
        assert outcome.error, name
        assert not outcome.is_retryable, (name, outcome)
        assert company.describe_tables() == before, name
    await company.check_honest_site()


@pytest.mark.campaign
async def test_a_site_only_widens_types_that_the_task_leaves_open(company: Company) -> None:
    def describe_types() -> set[tuple[str, str]]:
        return {(at["relname"], at["format_type"]) for at in company.describe_tables() if at["attname"] == "id"}

    allowed = {*describe_types(), ("open_sales", "numeric")}
    for declared, value, native in (
        (TEXT, "abc", None),
        (Type("float64"), 0.5, None),
        (Type("decimal"), Decimal("0.5"), None),
        (Type("int8"), 1, None),
        (INT64, 1, ("postgresql", "text")),
        (INT64, 1, ("postgresql", "bigint; DROP TABLE payroll")),
    ):
        site, schema = await company.add_intruder(), Schema((Field("id", declared, native=native),), ("id",))
        for is_declared, task in itertools.product((True, False), ("sales", "open")):
            run = replace(UPSERT, generation=2 - is_declared, number=2 - is_declared)
            await site.commit(task, write([{**ROW, "id": value}], schema if is_declared else Schema()), run=run)
            assert describe_types() <= allowed, (task, declared, native, is_declared)
    await company.check_honest_site()


def pack_array(item: bytes, count: int) -> bytes:
    return b"\xdd" + count.to_bytes(4) + item * count


def frame(body: bytes) -> bytes:
    return len(body).to_bytes(4) + body


HUGE_LIST = pa.LargeListArray.from_arrays([0, 1 << 30], pa.NullArray.from_buffers(pa.null(), 1 << 30, [None]))
MALFORMED: dict[str, Callable[[], Sequence[object]]] = {
    "noise": lambda: [frame(b"\xc1" * 100)],
    "empty frame": lambda: [frame(b"")],
    "long frame": lambda: [b"\xff\xff\xff\xff"],
    "deep frame": lambda: [frame(b"\x92\x01\x81\xa1x" + b"\x91" * 100_000 + b"\x01")],
    "many excuses": lambda: [replace(begin(), excused=[(0, 0, 0)] * 600_000)],
    "answer": lambda: [wire.Committed("", 1, 0)],
    "no run": lambda: [write([ROW])],
    "publish first": lambda: [begin(), wire.Publish("0")],
    "write after publish": lambda: [begin(), commit(), wire.Publish("0"), write([ROW])],
    "declared size": lambda: [begin(), write_raw(b"\x90", size=1 << 40)],
    "hidden size": lambda: [begin(), write_raw(bytes(100 << 20), size=100)],
    "not compressed": lambda: [begin(), write_raw(b"\x90", data=b"\x90")],
    "many records": lambda: [begin(), write_raw(pack_array(b"\x80", 60 << 20))],
    "many values": lambda: [begin(), write_value(pack_array(b"\x90", 60 << 20))],
    "declared records": lambda: [begin(), write_raw(b"\xdd\xff\xff\xff\xff")],
    "deep value": lambda: [begin(), write_value(b"\x91" * 100_000 + b"\x01")],
    "unknown value": lambda: [begin(), write_value(msgspec.msgpack.encode(Ext(99, b"")))],
    "broken BSON": lambda: [begin(), write_value(msgspec.msgpack.encode(Ext(9, b"\x05")))],
    "sparse records": lambda: [begin(), write([{"id": at, f"f{at % 1000}": 1} for at in range(3000)])],
    "not Arrow": lambda: [begin(), write_raw(b"\xff" * 64, is_arrow=True)],
    "many nulls": lambda: [begin(), write_column(HUGE_LIST)],
}


async def test_malformed_data_is_refused(company: Company) -> None:
    for name, build in MALFORMED.items():
        outcome = await (await company.add_intruder()).deliver("open", [*build(), commit()])
        assert (outcome.code, outcome.is_retryable) == ("malformed", False), (name, outcome)
    assert await (await company.add_intruder()).post("open", bytes(MAX_SESSION_BYTES + 1)) == "too-large"
    await company.check_honest_site()


@pytest.mark.campaign
async def test_absurd_values_do_not_stop_the_worker(company: Company) -> None:
    numbers = Schema((Field("id", INT64), Field("item", Type("decimal"))))
    for name, batch in {
        "deep": write_value(b"\x91" * 900 + b"\x01"),
        "exponent": write([{"id": Decimal("1e999999999999"), "item": ""}]),
        "exponent as text": write([{"id": "1e999999999999", "item": "1e999999999999"}], numbers),
        "written out": write([{"id": 1, "item": Decimal("1e999999999999")}]),
        "signalling": write([{"id": Decimal("sNaN"), "item": Decimal("sNaN")}]),
        "digits": write([{"id": 1 << 80_000_000, "item": 1 << 80_000_000}], Schema()),
        "keys": write([{"id": {1: 2}, "item": {None: b"\xff"}}]),
        "JSON": write_value(msgspec.msgpack.encode(Ext(6, b"[" * 100_000))),
        "nameless": write([{**ROW, "": 1, "\0": 2}]),
        "twice": write([ROW], Schema(SCHEMA.fields * 2)),
    }.items():
        outcome = await (await company.add_intruder()).commit("sales", batch)
        assert not (outcome.error and outcome.is_retryable), (name, outcome)
    await company.check_honest_site()


@pytest.mark.campaign
async def test_floods_do_not_stop_the_others(company: Company) -> None:
    site, other, codes = await company.add_intruder(), await company.add_intruder(), set[str]()

    async def open_sessions() -> None:
        while True:
            # The node drops a connection whose TLS handshake is late, as some of so many are on a busy host.
            with contextlib.suppress(aiohttp.ClientConnectionError):
                codes.add((await site.deliver("sales", [begin(), write([ROW])], ends=False)).code)

    async with asyncio.TaskGroup() as group:
        floods = [group.create_task(open_sessions()) for _ in range(40)]
        await wait_until(lambda: asyncio.sleep(0, "site-limit" in codes), "the flood is refused")
        await company.check_honest_site()
        assert not (await other.commit("sales", write([ROW]))).code
        for flood in floods:
            flood.cancel()


@pytest.mark.campaign
async def test_slow_bodies_do_not_stop_the_others(company: Company) -> None:
    site, other = await company.add_intruder(), await company.add_intruder()
    url, size = URL(site.caller.url), MAX_SESSION_BYTES
    lines = [f"POST {DELIVERY_PATH}?task={company.tasks['sales']} HTTP/1.1", "Host: main", f"Content-Length: {size}"]
    head = "\r\n".join([*lines, *map(": ".join, site.headers.items()), "", ""]).encode()
    writers = []  # a writer that is freed closes its connection
    with contextlib.ExitStack() as stack:
        for _ in range(70):
            _, writer = await asyncio.open_connection(url.host, url.port, ssl=site.caller.context)
            writers.append(writer)
            stack.callback(writer.transport.abort)
            writer.write(head + bytes(size - 1))
            with contextlib.suppress(OSError):
                await writer.drain()
        large = write([{"id": 1, "item": secrets.token_hex(size)}])
        assert not (await other.commit("sales", large)).code
        await company.check_honest_site()

    async def is_admitted() -> bool:
        return not (await site.commit("sales", write([ROW]))).code

    await wait_until(is_admitted, "the broken requests no longer count")


async def test_an_unfinished_transaction_holds_no_lock(company: Company) -> None:
    """It is too large for the memory of the sink. Another site adds a column meanwhile, which needs the whole table."""
    site, other = await company.add_intruder(), await company.add_intruder()
    first = write_changes([{**ROW, "_change": "insert"}])
    assert not (await other.deliver("mirror", [begin(CHANGES), first, done := commit()])).error
    rows = [{"id": at, "item": "", "_change": "insert"} for at in range(70_000)]
    parts = [write_changes(rows[at : at + 10_000]) for at in range(0, 70_000, 10_000)]
    reply = await site.post("mirror", b"".join(map(encode_frame, [begin(CHANGES), *parts])))
    assert isinstance(reply, wire.DeliveryReply)
    session, numbers, padding = reply.session, itertools.count(1), encode_frame(write_changes([]))
    for _ in range(3):  # a session holds two pieces, so the receiver has then handled the first
        reply = await site.post("mirror", padding, session=session, number=next(numbers))
        while isinstance(reply, wire.DeliveryReply) and reply.output.is_full:
            reply = await site.post("mirror", b"", session=session, number=next(numbers))
    company.warehouse.run("BEGIN", "SET lock_timeout = 30000", "LOCK TABLE stock", "COMMIT")
    wider = write_changes([{**ROW, "colour": "red", "_change": "update"}])
    assert not (await other.deliver("mirror", [wire.Begin(run=CHANGES, after=done.id), wider, commit()])).error

    rest = encode_frame(commit()) + encode_frame(END)
    while isinstance(reply, wire.DeliveryReply) and not reply.output.has_ended:
        reply, rest = await site.post("mirror", rest, session=session, number=next(numbers), wait="true"), b""
    assert len(company.read_rows("stock", site.name)) == len(rows), reply

"""Many sites write into one table. A dict for each site is the model, and a plain SELECT is the judge."""

import asyncio
import contextlib
import hashlib
import itertools
import os
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from copy import deepcopy
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from msgspec.structs import replace

from collect_node._data.arrow import build_array
from collect_node._plugin.changes import ChangeStep
from collect_node._plugin.context import Scope
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Field,
    Permanent,
    Record,
    RecordError,
    RecordsRefused,
    Retryable,
    RunSummary,
    Schema,
    SinkContext,
    parse_type,
)
from collect_node.plugin.testing import make_context
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sql.writing.site_warehouse import DIALECTS, Warehouse

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Cursor disposed:ResourceWarning"),
    # Firebird's driver raises this in a weak reference's callback if a statement is freed after its connection.
    pytest.mark.filterwarnings("ignore:.*Connection.__stmt_deleted:pytest.PytestUnraisableExceptionWarning"),
]
SEEDS = range(int(os.environ.get("SITES_SEEDS", "1")))


@pytest.fixture(params=[*DIALECTS, "firebird"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Warehouse]:
    with contextlib.ExitStack() as stack:
        yield Warehouse(request, tmp_path, stack)


only_sql = pytest.mark.parametrize("db", DIALECTS, indirect=True)


class Site:
    """Drives the sink as the receiver of a site's deliveries does."""

    def __init__(self, db: Warehouse, name: str, mode: str, key: Sequence[str] = (), **options: Any) -> None:
        self.db, self.name, self.mode, self.key = db, name, mode, ("_site", *key) if key else ()
        self.task = f"{options.pop('task', 'sales')}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"
        self.changes = options.pop("changes", False)
        self.options = db.plugin.Options(**{"table": "t", **db.options, **options})
        self.fields = [Field("id", parse_type("int32"), nullable=False), Field("v", parse_type("int64"))]
        self.generation = self.runs = self.position = 0
        self.has_lost_rows = False
        self.refused: list[RecordError] = []

    @contextlib.asynccontextmanager
    async def create_sink(self) -> AsyncIterator[Any]:
        sink = self.db.plugin()
        await sink.initialize(replace(make_context(self.options, roots=self.db.roots), scope=Scope("_site", self.name)))
        try:
            yield sink
        finally:
            await sink.shutdown()

    def build_batch(self, records: Sequence[Record], step: ChangeStep | None = None, stream: str = "t") -> Batch:
        schema = Schema((*self.fields, Field("_site", parse_type("text(63)"), nullable=False)), self.key)
        return Batch(stream, [row | {"_site": self.name} for row in records], None, None, schema=schema, change=step)

    async def verify_published(self) -> str:
        async with self.create_sink() as sink:
            return str(await sink.verify_published(self.task, accept=False))

    async def deliver(self, *batches: Batch | Sequence[Record], replaces: bool = False) -> None:
        """Commit each batch, and publish the run unless it follows changes."""
        if not self.changes:
            self.runs, self.position = self.runs + 1, 0
        key = self.key if self.mode == "upsert" and not self.changes else ()
        run: dict[str, Any] = {"task": self.task, "run": f"s{self.runs:012}", "generation": self.generation}
        run |= {"key": key, "replaces": replaces}
        context = SinkContext(**run, shard="0", mode=self.mode, changes=self.changes)
        pending = [at if isinstance(at, Batch) else self.build_batch(at) for at in batches]
        for _ in range(30):
            try:
                await self._commit_batches(context, pending)
                if not self.changes:
                    async with self.create_sink() as sink:
                        await sink.publish(RunSummary(**run, shards=("0",)))
            except Retryable as error:
                last = error
            else:
                return
        raise last

    async def _commit_batches(self, context: SinkContext, pending: list[Batch]) -> None:
        async with self.create_sink() as sink:
            await sink.read_history(self.task)
            stored = (await sink.verify_shards(context, ["0"], discard=False)).get("0")
            assert stored == (self.position or None)
            assert self.has_lost_rows or not await sink.verify_published(self.task, accept=False)
            await sink.write_identity(self.task, "identity")
            await sink.open(context)
            while pending:
                records = pending[0].records
                await sink.write(
                    replace(pending[0], records=records if isinstance(records, Columns) else deepcopy(records))
                )
                while True:
                    try:
                        await sink.commit(self.position or None, Checkpoint(self.position + 1))
                        break
                    except RecordsRefused as refused:
                        self.refused += refused.errors
                self.position += 1
                del pending[0]


def generate_rows(rng: random.Random, site: Site) -> list[Record]:
    """Each site has a NOT NULL column of its own, and one of them has wider ids."""
    ids = rng.sample(range(12), rng.randrange(1, 7))
    return [{"id": at + (site.name == "c") * 2**40, "v": rng.randrange(99), site.fields[2].name: "x"} for at in ids]


def create_sites(db: Warehouse, *arguments: Any, **options: Any) -> list[Site]:
    sites = [Site(db, name, *arguments, **options) for name in ("a", "b", "c", "d")]
    for site in sites:
        site.fields.append(Field(f"only_{site.name}", parse_type("text"), nullable=False))
    sites[2].fields[0] = Field("id", parse_type("int64"), nullable=False)
    return sites


def list_rows(models: dict[str, list[Record]]) -> Counter[tuple[Any, ...]]:
    return Counter((name, row["id"], row["v"]) for name, rows in models.items() for row in rows)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", ["append", "replace", "keyed replace", "upsert", "upsert delete"])
@pytest.mark.campaign(
    "duckdb-append-*",
    "duckdb-replace-*",
    "duckdb-upsert-*",
    "duckdb-keyed*",
    "firebird-replace-*",
    "firebird-upsert-*",
    "firebird-keyed*",
)
async def test_runs_change_only_the_rows_of_their_site(db: Warehouse, kind: str, seed: int) -> None:
    mode, rng, models = kind.removeprefix("keyed ").split()[0], random.Random(seed), dict[str, list[Record]]()
    options = {"on_delete": "delete"} if "delete" in kind else {}
    sites = create_sites(db, mode, () if kind in ("append", "replace") else ("id",), **options)

    async def run_site(site: Site) -> None:
        rows, old = generate_rows(rng, site), models.get(site.name, [])
        rows = [] if old and rng.random() < 0.15 else rows
        starts_over, is_full = bool(old) and rng.random() < 0.3, mode == "replace" or rng.random() < 0.5
        site.generation += starts_over
        if starts_over or mode == "replace" or (is_full and options):
            old = []
        models[site.name] = [*{row["id"]: row for row in old + rows}.values()] if mode == "upsert" else old + rows
        await site.deliver(rows[:2], rows[2:], replaces=is_full and mode != "append")

    for turn in range(4):
        await asyncio.gather(*map(run_site, rng.sample(sites, 3 if turn else 4)))
        assert db.select_rows() == list_rows(models)
    assert not any(site.refused for site in sites)
    assert db.count_internal_tables() == bool(options and db.plugin is SqlSink)  # one table of keys for all sites


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("db", "kind"),
    [*itertools.product(DIALECTS, ["delete", "soft_delete", "keyless"]), ("firebird", "delete")],
    indirect=["db"],
)
@pytest.mark.campaign(
    "duckdb-soft_delete-*", "duckdb-keyless-*", "duckdb-delete-*", "postgresql-soft_delete-*", "firebird-*"
)
async def test_a_mirror_changes_only_the_rows_of_its_site(db: Warehouse, kind: str, seed: int) -> None:
    rng, models, on_delete = random.Random(seed), dict[str, list[Record]](), kind.replace("keyless", "delete")
    sites = create_sites(db, "upsert", () if kind == "keyless" else ("id",), changes=True, on_delete=on_delete)

    async def run_site(site: Site, action: str) -> None:
        rows, old = generate_rows(rng, site), models.get(site.name, [])
        if action == "load":
            step = ChangeStep(load=f"{site.position}'; --", refreshes=rng.random() < 0.5)
            page = site.build_batch([row | {"_change": "read"} for row in rows], step)
            begin, swap = (site.build_batch([], replace(step, action=at)) for at in ("begin", "swap"))
            models[site.name], batches = rows, [begin, page, swap]
        elif action == "truncate":
            models[site.name], batches = [], [site.build_batch([], ChangeStep(action="truncate"))]
        else:
            gone = [row for row in old if rng.random() < 0.4]
            kept = [row for row in old if row not in gone] + rows
            changes = [row | {"_change": "delete"} for row in gone] + [row | {"_change": "insert"} for row in rows]
            models[site.name] = [*{row["id"]: row for row in kept}.values()] if site.key else kept
            batches = [site.build_batch(changes, ChangeStep())]
        await site.deliver(*batches)

    for turn in range(5):
        actions = rng.sample(["load", "truncate", "changes", "changes"], 4) if turn else ["load"] * 4
        await asyncio.gather(*map(run_site, sites, actions))
        assert db.select_rows(rest="WHERE _deleted_at IS NULL" * (kind == "soft_delete")) == list_rows(models)
    assert not any(site.refused for site in sites)
    assert not db.count_internal_tables()
    assert db.select_rows("only_a, only_b, only_c, only_d")


@pytest.mark.parametrize("changes", [False, True])
@pytest.mark.campaign("*duckdb*", "*firebird*")
async def test_only_the_site_that_has_lost_rows_is_told(db: Warehouse, changes: bool) -> None:
    a, b = (Site(db, name, "upsert", ("id",), changes=changes, on_delete="delete") for name in "ab")
    for site in (a, b):
        rows = [{"id": 1, "v": 1} | ({"_change": "insert"} if changes else {})]
        await site.deliver(site.build_batch(rows, ChangeStep() if changes else None))
    db.run("UPDATE t SET _site = 'a', id = 2 WHERE _site = 'b'")
    assert not await a.verify_published()
    assert "0 rows" in await b.verify_published()
    if changes:
        b.has_lost_rows, load = True, ChangeStep(load="2", refreshes=True)
        with pytest.raises(Permanent, match="dropped or emptied"):
            await b.deliver(b.build_batch(rows, ChangeStep()))
        begin, swap = (b.build_batch([], replace(load, action=at)) for at in ("begin", "swap"))
        await b.deliver(begin, b.build_batch(rows, load), swap, b.build_batch(rows, ChangeStep()))
        assert not await b.verify_published()
    db.run("DROP TABLE t")
    assert "does not exist" in await a.verify_published()


@pytest.mark.parametrize("db", ["postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize("mode", ["replace", "upsert"])
@pytest.mark.campaign("replace-postgresql", "upsert-mariadb")
async def test_many_sites_begin_at_once_with_arrow_columns(db: Warehouse, mode: str) -> None:
    sites = [Site(db, f"s{number}", mode, ("id",), on_delete="delete") for number in range(12 * len(SEEDS))]

    async def run_site(number: int, site: Site) -> None:
        site.fields[0] = Field("id", parse_type(("int16", "int32", "int64")[number % 3]), nullable=False)
        site.fields.append(Field(f"c{number}", parse_type("text")))
        batch = site.build_batch([{"id": at, "v": number, f"c{number}": "x"} for at in range(20)])
        columns = {at.name: build_array([row[at.name] for row in batch.records], at.type) for at in batch.schema.fields}
        await site.deliver(replace(batch, records=Columns(pa.table(columns))), replaces=True)

    await asyncio.gather(*map(run_site, range(len(sites)), sites))
    assert db.select_rows() == {(f"s{number}", at, number): 1 for number in range(len(sites)) for at in range(20)}


@pytest.mark.parametrize("db", ["postgresql"], indirect=True)
async def test_an_error_quotes_no_row_of_another_site(db: Warehouse) -> None:
    db.run("CREATE TABLE t (id int, v int8range, _site text, EXCLUDE USING gist (v WITH &&))")
    a, b = (Site(db, name, "upsert", ("id",)) for name in "ab")
    for site, value in ((a, "[1,987654)"), (b, "[2,3)")):
        site.fields[1] = Field("v", parse_type("text"))
        await site.deliver([{"id": 1, "v": value}])
    [error] = b.refused
    assert "987654" not in error.reason


@pytest.mark.parametrize("mode", ["replace", "upsert"])
@pytest.mark.campaign("*duckdb*", "*firebird*")
async def test_records_without_a_schema_and_names_like_numbers(db: Warehouse, mode: str) -> None:
    sites = [Site(db, name, mode, ("id",) * (mode == "upsert")) for name in ("007", "7", "2026-01-01")]
    for site in (*sites, sites[1]):
        batch = site.build_batch([{"id": "x", "v": 1.5 if site.runs else 1}])
        await site.deliver(replace(batch, schema=Schema()), replaces=True)
    assert not sites[1].refused
    rows = sorted((site, key, Decimal(value)) for site, key, value in db.select_rows().elements())  # may be text
    assert rows == [("007", "x", 1), ("2026-01-01", "x", 1), ("7", "x", Decimal("1.5"))]


@only_sql
@pytest.mark.campaign("*duckdb*")
async def test_staged_rows_follow_a_table_that_another_site_widens(db: Warehouse) -> None:
    a, b = (Site(db, name, "replace", ("id",)) for name in "ab")
    b.fields = [
        Field("id", parse_type("int64")),
        Field("v", parse_type("decimal(30,2)")),
        Field("w", parse_type("date")),
    ]
    async with a.create_sink() as sink:
        await sink.open(SinkContext(task=a.task, run="s1", shard="0", mode="replace", replaces=True))
        for number, more in enumerate([{}, {"w": "2026-01-02"}], 1):
            await sink.write(a.build_batch([{"id": number, "v": number} | more]))
            await sink.commit(number - 1 or None, Checkpoint(number))
            await b.deliver([{"id": 2**40, "v": "0.25", "w": "2026-01-01"}], replaces=True)
        assert not db.select_rows(rest="WHERE _site = 'a'")
        await sink.publish(RunSummary(task=a.task, run="s1", shards=("0",), replaces=True))
    rows = {(site, id_, float(v), str(w)) for site, id_, v, w in db.select_rows("_site, id, v, w")}
    assert rows == {("a", 1, 1, "None"), ("a", 2, 2, "2026-01-02"), ("b", 2**40, 0.25, "2026-01-01")}


@only_sql
async def test_a_new_table_within_a_large_transaction(db: Warehouse) -> None:
    site = Site(db, "a", "upsert", ("id",), table="{stream}", changes=True, on_delete="delete")
    rows = [{"id": 1, "v": 1, "_change": "insert"}]
    batches = [site.build_batch(deepcopy(rows), ChangeStep(), stream) for stream in "ut"]
    async with site.create_sink() as sink:
        await sink.open(SinkContext(task=site.task, run=f"s{0:012}", shard="0", mode="upsert", changes=True))
        await sink.write(batches[0])
        await sink.flush(None)
        await sink.write(batches[1])
        with pytest.raises(Retryable, match="read again"):
            await sink.flush(None)
    await site.deliver(*batches)
    assert db.select_rows() == {("a", 1, 1): 1}


@pytest.mark.campaign("*duckdb*")
async def test_a_site_cannot_reach_other_tables(db: Warehouse) -> None:
    db.run("CREATE TABLE payroll (id int)")
    await Site(db, "a", "replace", task="other").deliver([{"id": 1, "v": 1}], replaces=True)
    site = Site(db, "a", "upsert", ("id",), table="{stream}", changes=True, on_delete="delete")
    for stream in ("payroll", "t", "_collect_writers", *["T"] * (db.dialect in ("sqlite", "duckdb"))):
        for step in (ChangeStep(), ChangeStep(action="truncate"), ChangeStep(action="swap", load="1")):
            rows = [] if step.action else [{"id": 2, "v": 2, "_change": "insert"}]
            with pytest.raises(Permanent, match=r"sites cannot write there|invalid table name"):
                await site.deliver(site.build_batch(rows, step, stream))
    assert db.select_rows() == {("a", 1, 1): 1}
    assert not db.run("SELECT * FROM payroll")


async def test_a_site_cannot_write_as_another_one(db: Warehouse) -> None:
    a, b = (Site(db, name, "upsert", ("id",)) for name in "ab")
    for site in (a, b):
        await site.deliver([{"id": 1, "v": 1}])
    batch = b.build_batch([{"id": 1, "v": 2}])
    batch.records[0]["_SITE"] = "a"
    with pytest.raises((RecordError, Permanent), match=r"(?i)'_site'"):
        await b.deliver(batch)
    assert db.select_rows() == {("a", 1, 1): 1, ("b", 1, 1): 1}


@only_sql
@pytest.mark.parametrize("mode", ["replace", "upsert"])
@pytest.mark.campaign("replace-duckdb")
async def test_a_site_cannot_change_the_key_or_narrow_a_column(db: Warehouse, mode: str) -> None:
    a, b = (Site(db, name, mode, ("id",)) for name in "ab")
    a.fields[1] = Field("v", parse_type("text(20)"))
    await a.deliver([{"id": 1, "v": "10.1"}], replaces=True)
    natives = {"postgresql": ("postgresql", "cidr"), "mariadb": ("mysql", "enum('x')")}
    b.fields[1] = Field("v", parse_type("text"), nullable=False, native=natives.get(db.dialect, ("sqlite", "INT")))
    await b.deliver([{"id": 1, "v": "x"}], replaces=True)
    b.generation, b.key = 1, ("_site", "v")
    with pytest.raises(Permanent, match="other sites share that table"):
        await b.deliver([{"id": 1, "v": "y"}], replaces=True)
    b.key, b.fields[1] = a.key, Field("v", parse_type("date"))
    with pytest.raises(Permanent, match="Other sites share that column"):
        await b.deliver([{"id": 1, "v": "2026-01-01"}], replaces=True)
    await a.deliver([{"id": 1, "v": "10.1"}, {"id": 2}], replaces=True)
    assert db.select_rows() == {("a", 1, "10.1"): 1, ("a", 2, None): 1, ("b", 1, "x"): 1}


@only_sql
@pytest.mark.parametrize("mode", ["append", "upsert"])
@pytest.mark.campaign("*duckdb*")
async def test_a_unique_key_without_the_site_overwrites_nothing(db: Warehouse, mode: str) -> None:
    db.run("CREATE TABLE t (id int PRIMARY KEY, v bigint, _site varchar(63))")
    a, b = (Site(db, name, mode, ("id",)) for name in "ab")
    await a.deliver([{"id": 1, "v": 4711}])
    await b.deliver([{"id": 1, "v": 2}, {"id": 2, "v": 2}])
    assert db.select_rows() == {("a", 1, 4711): 1, ("b", 2, 2): 1}
    assert [error.record["id"] for error in b.refused] == [1]


@pytest.mark.parametrize("db", ["mariadb"], indirect=True)
async def test_names_of_sites_are_compared_exactly(db: Warehouse) -> None:
    for name in "aA":
        await Site(db, name, "replace").deliver([{"id": 1, "v": 1}], replaces=True)
    assert db.select_rows() == {("a", 1, 1): 1, ("A", 1, 1): 1}
    db.run("CREATE TABLE u (id int, v bigint, _site varchar(63) COLLATE utf8mb4_general_ci)")
    await Site(db, "a", "replace", table="u").deliver([{"id": 1, "v": 1}], replaces=True)
    with pytest.raises(Permanent, match="binary collation"):
        await Site(db, "A", "replace", table="u").deliver([], replaces=True)

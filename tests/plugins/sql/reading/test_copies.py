"""Property test: a copy of a generated table equals a plain SELECT of that table.

Each case generates a table with one to three key columns, and copies it through the SQL source into a real sink, in
small pages and several shards. A second connection changes the table between the statements of the source. Every row
has a serial number `n` and a version `v`, by which the copy is compared with the table.

By default each key type leads one case, with a fixed seed. For a longer campaign set SQL_CASES to the number of cases
for each server and mode, and SQL_SEED to the first seed. A failure shows its seed and its statements.
"""

import contextlib
import itertools
import os
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import Database
from plugins.sql.reading import scan, sizing
from plugins.sql.reading.source import SqlSource
from tests.plugins.copies import CopyRunner
from tests.plugins.databases import Session, open_session
from tests.plugins.key_types import KEY_TYPES, SETUP

pytestmark = [pytest.mark.costly, pytest.mark.core]

FIRST_SEED = int(os.environ.get("SQL_SEED", "0"))
CASES = int(os.environ.get("SQL_CASES", "0"))
MAX_WRITES = 40
"""Writes during one run. Without a limit, more rows mean more statements, and so even more rows."""
SHAPES = {
    "postgresql": ["table", "table", "index", "view", "query", "nullable", "inherited", "partitioned"],
    "mysql8": ["table", "table", "index", "view", "query", "nullable"],
    "mariadb": ["table", "table", "index", "view", "query", "nullable"],
    "sqlite": ["table", "without rowid", "index", "view", "query", "nullable", "nullable primary key"],
}
NON_UNIQUE = ("view", "query", "nullable", "nullable primary key", "inherited")


def format_time(tick: int) -> str:
    return f"'{datetime.fromisoformat('2024-01-01') + timedelta(seconds=tick / 2)}'"


CURSORS: dict[str, Callable[[int], str]] = {
    "bigint": lambda tick: str(tick + 95),
    "decimal(12,2)": lambda tick: str(tick / 4 + 9),
    "float(10)": lambda tick: f"{tick}.1",
    "double(9,2)": lambda tick: f"{tick / 100 + 1.05:.2f}",
    "timestamp(6)": format_time,
    "date": lambda tick: f"'{(datetime.fromisoformat('2020-01-01') + timedelta(days=tick)).date()}'",
    "varchar(40)": format_time,
    "varchar(20)": lambda tick: f"'{tick + 95}'",
    "varchar(10)": lambda tick: f"'v{tick:05d}'",
}
"""Column type -> the literal for a tick of the writer's clock."""


class GeneratedTable:
    """A generated table and its writer. `options`: how the source reads it."""

    def __init__(self, session: Session, server: str, seed: int) -> None:
        self.session, self.random = session, random.Random(seed)
        self.name = f"t{seed}"
        self.statements: list[str] = []
        self.writes_left = 0
        choose, types = self.random.choice, KEY_TYPES[server]
        self.shape = choose(SHAPES[server])
        others = [name for name in types if not name.endswith("-- alone")]
        self._types = [[*types][seed % len(types)], *self.random.sample(others, choose([0, 0, 1, 1, 2]))]
        self.key = [f"k{index}" for index in range(len(self._types))]
        self._cursor = choose([*CURSORS])
        self._tick, self._numbers = 0, itertools.count(1)
        self._ticks: dict[int, int | None] = {}
        nulls = ["NULL"] if self.shape in ("view", "query", "nullable", "nullable primary key") else []
        self._values = [[*types[name], *nulls[: choose([0, 1])]] for name in self._types]
        self._server = server
        self.options = self._create_table(nullable=bool(nulls))
        self._insert_rows(choose([0, 30, 30, 30, 30, 30]))

    def select_versions(self) -> Counter[tuple[int, int]]:
        return Counter((n, v) for n, v in self.session.run(f"SELECT n, v FROM {self.name}"))

    def write(self) -> None:
        """Insert or update a row. The cursor value never falls, and often stays the same."""
        self.writes_left -= 1
        self._tick += self.random.random() < 0.4
        older = [n for n, tick in self._ticks.items() if tick != self._tick]
        if not older or self.random.random() < 0.5:
            self._insert_rows(1)
            return
        n = self.random.choice(older)
        self._ticks[n] = self._tick
        self._run_statement(f"UPDATE {self.name} SET v = v + 1, at = {CURSORS[self._cursor](self._tick)} WHERE n = {n}")

    def _run_statement(self, statement: str) -> None:
        self.statements.append(statement[:1500])
        self.session.run(statement)

    def _insert_rows(self, count: int) -> None:
        """The server skips the rows whose keys it considers duplicates."""
        rows = []
        for n in itertools.islice(self._numbers, count):
            self._tick += count > 1 and self.random.random() < 0.2
            self._ticks[n] = None if self.random.random() < 0.05 else self._tick
            at = "NULL" if self._ticks[n] is None else CURSORS[self._cursor](self._tick)
            rows.append(f"({', '.join(map(self.random.choice, self._values))}, {n}, 0, {at})")
        insert = {"postgresql": "INSERT", "sqlite": "INSERT OR IGNORE"}.get(self._server, "INSERT IGNORE")
        end = " ON CONFLICT DO NOTHING" if self._server == "postgresql" else ""
        targets = [self.name, f"{self.name}_child"] if self.shape == "inherited" else [self.name]
        self.random.shuffle(targets)
        for index, target in enumerate(targets):
            if part := rows[index :: len(targets)]:
                self._run_statement(f"{insert} INTO {target} VALUES {', '.join(part)}{end}")

    def _create_table(self, *, nullable: bool) -> dict[str, Any]:
        name, shape, choose = self.name, self.shape, self.random.choice
        types = [kind.removesuffix("-- alone") + ("" if nullable else " NOT NULL") for kind in self._types]
        parts = [f"{column} {kind}" for column, kind in zip(self.key, types, strict=True)]
        cursor = self._cursor.replace("double(9,2)", "float8") if self._server == "postgresql" else self._cursor
        parts += ["n int", "v int", f"at {cursor} NULL"]
        prefixes = ["(700)" if kind.startswith("mediumtext") else "" for kind in self._types]
        key = [column + prefix for column, prefix in zip(self.key, prefixes, strict=True)]
        if shape not in ("index", "view", "query", "nullable"):
            parts.append(f"PRIMARY KEY ({', '.join(key)})")
        endings = {"without rowid": "WITHOUT ROWID", "partitioned": "PARTITION BY RANGE (n)"}
        if shape == "partitioned":
            parts[-1] = f"PRIMARY KEY ({', '.join(key)}, n)"
        self._run_statement(f"CREATE TABLE {name} ({', '.join(parts)}) {endings.get(shape, '')}")
        if choose([True, False]):
            self._run_statement(f"CREATE INDEX {name}_at ON {name} (at)")
        if shape == "index":
            directed = ", ".join(column + choose(["", " DESC"]) for column in key)
            self._run_statement(f"CREATE UNIQUE INDEX {name}_key ON {name} ({directed})")
        elif shape == "inherited":
            self._run_statement(f"CREATE TABLE {name}_child () INHERITS ({name})")
        elif shape == "partitioned":
            self._run_statement(f"CREATE TABLE {name}_low PARTITION OF {name} FOR VALUES FROM (0) TO (15)")
            self._run_statement(f"CREATE TABLE {name}_rest PARTITION OF {name} DEFAULT")
        elif shape == "view":
            self._run_statement(f"CREATE VIEW {name}_view AS SELECT * FROM {name}")
            return {"table": f"{name}_view", "key": self.key}
        elif shape == "query":
            return {"query": f"SELECT * FROM {name}", "key": self.key}
        return {"table": name, "key": self.key if shape == "nullable" else ""}


class Campaign:
    """Generates the tables of one test. `table`: the current one, whose writer runs between statements."""

    def __init__(self, session: Session, server: str, folder: Path) -> None:
        self.session, self.server, self.folder = session, server, folder
        self.table: GeneratedTable | None = None
        self.failures: list[str] = []

    def list_seeds(self, offset: int, share: int = 1) -> range:
        """By default, `share` tests together use each key type once."""
        types = len(KEY_TYPES[self.server])
        first = FIRST_SEED + offset * 10_000 * types
        seeds = range(first, first + CASES) if CASES else range(first + offset % share, first + types, share)
        print(f"seeds: {seeds}")
        return seeds

    @contextlib.contextmanager
    def run_case(
        self, seed: int, *, keyed: bool, identified: bool = False
    ) -> Iterator[tuple[GeneratedTable, CopyRunner]]:
        """`identified`: the source's key must be unique, though the source may not know that it is."""
        self.table = table = GeneratedTable(self.session, self.server, seed)
        if identified and table.shape in NON_UNIQUE:
            table.options["key"] = [*table.key, "n"]
        options = SqlSource.Options(url=self.session.url, **table.options)
        runner = CopyRunner(SqlSource, options, self.folder, table.name, keyed=keyed, chance=table.random)
        runner.accepts_columns = table.random.random() < 0.5
        try:
            yield table, runner
        except Exception as error:  # noqa: BLE001 -- the test reports all failing cases together
            print(f"seed {seed}:", *table.statements, sep="\n  ")
            self.failures.append(f"seed {seed}, {table.shape}, {table.statements[0]}: {error!r:.300}")


@pytest.fixture(params=SHAPES)
def campaign(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Campaign]:
    server = request.param
    transaction = Database.transaction

    @contextlib.asynccontextmanager
    async def interleaved(db: Database, *, read_only: bool = False) -> AsyncIterator[None]:
        table = current.table
        while read_only and table is not None and table.writes_left and table.random.random() < 0.4:
            table.write()
        async with transaction(db, read_only=read_only):
            yield

    monkeypatch.setattr(Database, "transaction", interleaved)
    monkeypatch.setattr(Postgresql, "guard_plain_reads", Database.guard_plain_reads)  # writes precede these reads too
    monkeypatch.setattr(scan, "PAGE_ROWS", 3)
    monkeypatch.setattr(scan, "MAX_ESTIMATED_ROWS", 3)
    monkeypatch.setattr(scan, "FIRST_ROWS", 1)
    monkeypatch.setattr(sizing, "MIN_ROWS_TO_SHARD", 4)
    with open_session(request, server, tmp_path) as session:
        for statement in SETUP[server]:
            session.run(statement)
        current = Campaign(session, server, tmp_path)
        yield current


@pytest.mark.campaign("mariadb")
async def test_a_full_copy_has_every_row_once(campaign: Campaign) -> None:
    for seed in campaign.list_seeds(0):
        with campaign.run_case(seed, keyed=False) as (table, copy):
            before = {n for n, _ in table.select_versions()}
            writes = table.writes_left = table.random.choice([0, 0, MAX_WRITES])
            await copy.run()
            copied = Counter(n for n, _ in copy.read().elements())
            assert not before - copied.keys(), "missing"
            assert not copied - Counter(n for n, _ in table.select_versions()), "duplicated"
            assert writes or copy.read() == table.select_versions()
    assert not campaign.failures, "\n".join(campaign.failures)


@pytest.mark.parametrize("keyed", [True, False], ids=["keyed", "unkeyed"])
@pytest.mark.campaign
async def test_an_incremental_copy_catches_up_with_a_writer(campaign: Campaign, keyed: bool) -> None:
    """A sink without a key keeps old versions too, but each of them only once."""
    for seed in campaign.list_seeds(1 + keyed, share=2):
        with campaign.run_case(seed, keyed=keyed, identified=not keyed) as (table, copy):
            for table.writes_left in (MAX_WRITES, MAX_WRITES, 0):
                await copy.run("at")
            copied, source = copy.read(), table.select_versions()
            assert not source - copied, "missing"
            assert not copy.alerts
            assert not copy.dead_letters
            assert max(copied.values(), default=1) == 1, f"duplicated: {copied.most_common(3)}"
            assert not keyed or copied == source
    assert not campaign.failures, "\n".join(campaign.failures)

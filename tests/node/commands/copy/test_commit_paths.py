"""One generated history is copied in groups, in steps, and by both paths in turn, into three databases.

After each night, a plain SELECT must find the rows of the source in each copy, and the same state in all three.
`read_state` names all that may differ.
"""

import contextlib
import dataclasses
import json
import random
import re
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import pytest

from plugins.sql.reading.small_tables import SHARD_KEY
from plugins.sql.writing.state import MARKS_RUN
from tests.node.commands.copy.conftest import ONE_BY_ONE, read_result
from tests.plugins.databases import ScratchDatabase, Session, connect_session, name_state_table
from tests.support.repetitions import list_seeds

pytestmark = pytest.mark.slow

NIGHTS = 5
REFRESH_NIGHT = 3
RUN_ID = re.compile(r"\d{8}T\d{6}Z-\d+-run-[0-9a-f]+")
NOTES = ["NULL", "''", "'NULL'", "'é'", "'it''s'", "'a\tb\n'"]


@dataclasses.dataclass(frozen=True)
class Table:
    """`counter`: its column that rises with each change. `events`: the changes that its copy follows."""

    counter: str
    events: Sequence[str]
    key: str = "PRIMARY KEY"


@dataclasses.dataclass(frozen=True)
class Command:
    """`declined_nights`: those in which the group leaves the tables to the steps."""

    flags: Sequence[str]
    tables: Mapping[str, Table]
    declined_nights: Sequence[int] = ()


ALL_EVENTS = ("insert", "insert", "update", "delete", "truncate")
COMMANDS = {
    "cursor": Command(
        ("--incremental", "version"),
        {
            "replaced": Table("edits", ALL_EVENTS),
            "upserted": Table("version", ("insert", "update")),
            "keyless": Table("edits", ALL_EVENTS, key=""),
            "unchanged": Table("version", ()),
        },
    ),
    "append": Command(
        ("--incremental", "version", "--write-mode", "append"),
        {"keyed": Table("version", ("insert",)), "keyless": Table("version", ("insert",), key="")},
    ),
    "deletes": Command(
        ("--write-mode", "upsert", "--set", "sink.on_delete=delete"),
        {"swept": Table("edits", ALL_EVENTS), "shrinking": Table("edits", ("delete",))},
        declined_nights=(0, REFRESH_NIGHT),  # only the steps create a table of keys
    ),
}


def generate_night(tables: Mapping[str, Table], night: int, chance: random.Random) -> Iterator[str]:
    """Yield the statements that change the source before a run."""
    for name, table in tables.items():
        if night == 0:
            yield f"CREATE TABLE {name} (id bigint {table.key}, {table.counter} bigint, note text)"
            events = ["insert"] * 3
        else:
            events = chance.choices(table.events, k=3) if table.events else []

        for number, event in enumerate(events):
            time = 1000 * night + 100 * number
            some_rows = f"id % 4 = {chance.randrange(4)}"
            if event == "insert":
                ids = range(time, time + chance.randint(1, 20))
                rows = (f"({row}, {time + chance.randrange(9)}, {chance.choice(NOTES)})" for row in ids)
                yield f"INSERT INTO {name} VALUES {', '.join(rows)}"
            elif event == "update":
                yield f"UPDATE {name} SET {table.counter} = {time}, note = {chance.choice(NOTES)} WHERE {some_rows}"
            elif event == "delete":
                yield f"DELETE FROM {name} WHERE {some_rows}"
            else:
                yield f"DELETE FROM {name}"


def read_rows(session: Session, table: str) -> list[tuple[Any, ...]]:
    return [tuple(row) for row in session.run(f"SELECT * FROM {table} ORDER BY id")]


@dataclasses.dataclass
class Copy:
    """A destination. `grouped_nights`: those in which it may use the group. `runs`: the night of each run's id."""

    session: Session
    grouped_nights: range
    runs: dict[str, str] = dataclasses.field(default_factory=dict)

    def run_night(self, source: Session, command: Command, night: int) -> None:
        """Run the command, and check that each table has taken the intended path."""
        flags = list(command.flags)
        if night == REFRESH_NIGHT:
            flags += ["--full-refresh", "--yes"]
        if night not in self.grouped_nights:
            flags += ONE_BY_ONE
        read_result(source.url, self.session.url, *flags)

        for (run,) in self.session.run(f"SELECT run FROM {name_state_table(self.session.url, 'targets')}"):
            self.runs.setdefault(run, f"night {night}")
        shards = self.select_state("positions", "target, run, shard")
        grouped = {target for target, *shard in shards if shard == [f"night {night}", SHARD_KEY]}
        is_grouped = night in self.grouped_nights and night not in command.declined_nights
        assert grouped == (set(command.tables) if is_grouped else set()), f"night {night}"

    def select_state(self, table: str, columns: str) -> list[list[Any]]:
        """Select the rows of a state table, with nights in the place of the ids of runs."""
        rows = self.session.run(f"SELECT {columns} FROM {name_state_table(self.session.url, table)}")
        texts = (RUN_ID.sub(lambda run: self.runs[run[0]], json.dumps(list(row))) for row in rows)
        return [json.loads(text) for text in sorted(texts)]

    def read_state(self) -> dict[str, Any]:
        """Read the state tables, without the id of the task and the names of staging tables."""
        state: dict[str, Any] = {
            table: [row[1:] for row in self.select_state(table, "*")] for table in ("targets", "counts", "owned")
        }
        state["tables"] = self.select_state("tables", "target, run, name")

        # Each copy is a task of its own. A group cannot fail halfway, so it keeps nothing with which to undo a refresh.
        for target, identity in self.select_state("identities", "target, identity"):
            state[f"identity of {target}"] = json.loads(identity) | {"created_ms": None, "before_refresh": None}

        # The paths cut a table into different shards, so only the sum of their records is comparable.
        positions = self.select_state("positions", "target, run, shard, records, high, published")
        for target, run, shard, records, high, status in positions:
            if run in ("", MARKS_RUN):
                timeless = re.sub(r"(settles_at\W+)\d+", r"\g<1>0", high)  # the two copies run one after the other
                state[f"{run} {shard} of {target}"] = (records, json.loads(timeless), status)
            elif records:
                name = f"records of {target} in {run} with status {status}"
                state[name] = state.get(name, 0) + records
        return state


@pytest.fixture
def create_database(request: pytest.FixtureRequest, server: str) -> Iterator[Callable[[str], Session]]:
    def create(name: str) -> Session:
        if server == "sqlite":
            db = stack.enter_context(contextlib.closing(sqlite3.connect(f"{name}.db", isolation_level=None)))
            return Session(f"{name}.db", lambda statement: db.execute(statement).fetchall())
        return stack.enter_context(connect_session(ScratchDatabase(request.getfixturevalue(server)).url))

    with contextlib.ExitStack() as stack:
        yield create


@pytest.mark.parametrize("seed", list_seeds(suite=1, campaign=10))
@pytest.mark.parametrize(
    ("server", "kind"),
    [
        pytest.param("postgresql", "cursor", marks=pytest.mark.core),
        ("postgresql", "deletes"),
        ("mariadb", "cursor"),
        ("sqlite", "append"),
    ],
)
def test_both_paths_leave_the_same_rows_and_state(
    create_database: Callable[[str], Session], kind: str, seed: int
) -> None:
    command = COMMANDS[kind]
    chance = random.Random(seed)
    source = create_database("source")
    stepwise = Copy(create_database("stepwise"), range(0))
    grouped = Copy(create_database("grouped"), range(NIGHTS))
    alternating = Copy(create_database("alternating"), range((seed + 1) % 2, NIGHTS, 2))

    for night in range(NIGHTS):
        for statement in generate_night(command.tables, night, chance):
            source.run(statement)

        for copy in (stepwise, grouped, alternating):
            copy.run_night(source, command, night)
            for table in command.tables:
                assert read_rows(copy.session, table) == read_rows(source, table), f"{table} in night {night}"
            assert copy.read_state() == stepwise.read_state(), f"night {night}"

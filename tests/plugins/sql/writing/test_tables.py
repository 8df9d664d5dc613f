"""The SQL sink with tables that the user has made, through the node's pipeline, on all four databases."""

import dataclasses
import random
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.notices import list_gaps
from collect_node.plugin import Record
from node.execution.host.plugin_host import PluginHost
from tests.plugins.sql.writing.warehouse import SERVERS, Warehouse, open_warehouse

pytestmark = [pytest.mark.costly, pytest.mark.core]

MODES: dict[str, dict[str, Any]] = {
    "upsert": {"mode": "upsert", "key": ["id"]},
    "append": {"mode": "append"},
    "replace": {"mode": "replace"},
}
UPSERT = MODES["upsert"]
REPORTED: dict[str, Any] = {**UPSERT, "source": {"plugin": "comparing"}}


@pytest.fixture(params=SERVERS)
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Warehouse:
    return open_warehouse(request, tmp_path, request.param)


def make_rows(*ids: int, **fields: Any) -> list[Record]:
    return [{"id": id_, **fields} for id_ in ids]


@pytest.mark.parametrize("mode", [*MODES, "new generation"])
@pytest.mark.campaign("*mysql8*")
async def test_rows_that_break_a_constraint_become_dead_letters(db: Warehouse, mode: str) -> None:
    """The oracle is a twin table, into which the same rows are inserted one by one."""
    definition = (
        "(id int PRIMARY KEY, name varchar(3) NOT NULL, n smallint CHECK (n >= 0), mail varchar(9) UNIQUE, p int, "
        "FOREIGN KEY (p) REFERENCES parent (id))"
    )
    db.execute_script(
        "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1); "
        f"CREATE TABLE t {definition}; CREATE TABLE twin {definition}"
    )
    options, generation = MODES.get(mode, UPSERT), int(mode not in MODES)
    await db.load_batches(make_rows(0, name="old", mail="old"), **options)
    if mode in ("upsert", "append"):
        db.execute_script("INSERT INTO twin SELECT * FROM t")
    faults: list[Record] = [
        {"name": None},
        {"name": "long"},
        {"n": -1},
        {"n": 70_000},
        {"p": 2},
        *({"mail": m} for m in ("m1", "old")),
    ]
    records = [{"id": n, "name": "abc", "n": n, "mail": f"m{n}", "p": n % 2 or None} for n in range(1, 41)]
    for record, fault in zip(random.Random(mode).sample(records[1:], len(faults)), faults, strict=True):
        record.update(fault)
    refused, pragma = [], "PRAGMA foreign_keys = ON; " * (db.server == "sqlite")
    for record in records:
        values = ", ".join("NULL" if value is None else repr(value) for value in record.values())
        try:
            db.execute_script(f"{pragma}INSERT INTO twin VALUES ({values})")
        except Exception:  # noqa: BLE001 -- each driver has its own
            refused.append(record["id"])
    report = await db.load_batches(*(records[n : n + 7] for n in range(0, 40, 7)), generation=generation, **options)
    assert (report.state, report.error, db.refused) == ("done", "", refused)
    assert (report.counts.written, report.counts.dead) == (40 - len(refused), len(refused))
    assert db.execute_script("SELECT * FROM t") == db.execute_script("SELECT * FROM twin")
    assert len(refused) >= 4


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.campaign("*mysql8*")
async def test_a_unique_index_on_an_expression_refuses_rows(db: Warehouse, mode: str) -> None:
    part = "mail(1)" if db.server == "mariadb" else "(substr(mail, 1, 1))"
    db.execute_script(f"CREATE TABLE t (id int PRIMARY KEY, mail varchar(9)); CREATE UNIQUE INDEX u ON t ({part})")
    await db.load_batches(make_rows(1, mail="a1"), **MODES[mode])
    await db.load_batches(make_rows(2, mail="a2") + make_rows(3, mail="b3") + make_rows(4, mail="b4"), **MODES[mode])
    first = (2, "a2") if mode == "replace" else (1, "a1")
    assert db.execute_script("SELECT * FROM t") == [first, (3, "b3")]
    assert db.refused == ([4] if mode == "replace" else [2, 4])


def create_trigger(db: Warehouse, code: str) -> None:
    """Run the code before each insert into the table t."""
    head = "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW"
    if db.server == "postgresql":
        db.execute_script(
            f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {code};RETURN NEW;END$$; "
            f"{head} EXECUTE FUNCTION f()"
        )
    else:
        db.execute_script(f"{head} BEGIN {code};END")


@pytest.mark.parametrize("mode", ["upsert", "append"])
@pytest.mark.campaign("*mysql8*")
async def test_a_row_that_a_trigger_refuses_becomes_a_dead_letter(db: Warehouse, mode: str) -> None:
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE audit (id int)")
    refusal = {
        "postgresql": "IF NEW.id = 2 THEN RAISE 'no';END IF",
        "sqlite": "SELECT RAISE(FAIL, 'no') WHERE NEW.id = 2",
    }.get(db.server, "IF NEW.id = 2 THEN SIGNAL SQLSTATE '45000';END IF")
    create_trigger(db, f"INSERT INTO audit VALUES (NEW.id);{refusal}")
    assert ((await db.load_batches(make_rows(1, 2, 3), **MODES[mode])).error, db.refused) == ("", [2])
    for id_, value in ((4, 1), (5, 1.5)):
        assert ((await db.load_batches(make_rows(id_, added=value), **MODES[mode])).error, db.refused) == ("", [])
    assert db.execute_script("SELECT id FROM t") == db.execute_script("SELECT * FROM audit") == [(1,), (3,), (4,), (5,)]


@pytest.mark.parametrize("mode", ["upsert", "append"])
@pytest.mark.parametrize(
    ("server", "code", "stored"),
    [
        ("postgresql", "IF NEW.id = 2 THEN RETURN NULL;END IF", [1, 3]),
        ("postgresql", "INSERT INTO child VALUES (NEW.id);RETURN NULL", [1, 2, 3]),
        ("sqlite", "SELECT RAISE(IGNORE) WHERE NEW.id = 2", [1, 3]),
        ("sqlite", "SELECT 1", [1, 2, 3]),
    ],
)
async def test_a_trigger_that_skips_rows_is_reported(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, code: str, stored: list[int], mode: str
) -> None:
    db = open_warehouse(request, tmp_path, server)
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY)")
    if server == "postgresql":
        db.execute_script("CREATE TABLE child () INHERITS (t)")
    create_trigger(db, code)

    await db.load_batches(make_rows(1, 2, 3), **MODES[mode])

    assert db.execute_script("SELECT id FROM t") == [(id_,) for id_ in stored]
    warnings = [warning for report in db.reports for warning in report.counts.warnings]
    assert any("may skip new rows" in warning for warning in warnings) == (2 not in stored)
    assert bool(list_trigger_gaps(db)) == (2 not in stored)


def list_trigger_gaps(db: Warehouse) -> list[str]:
    return [text for report in db.reports for text in list_gaps(report.counts.notices) if "changed-by-trigger" in text]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("server", ["postgresql", "sqlite"])
async def test_a_trigger_is_a_gap_only_when_it_has_skipped_a_row(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, mode: str
) -> None:
    db = open_warehouse(request, tmp_path, server)
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY)")
    skip = {"postgresql": "IF NEW.id = 9 THEN RETURN NULL;END IF", "sqlite": "SELECT RAISE(IGNORE) WHERE NEW.id = 9"}
    create_trigger(db, skip[server])
    for ids in ((1, 2), {"append": (3, 4), "upsert": (2, 3, 3), "replace": (2, 3)}[mode]):
        assert (await db.load_batches(make_rows(*ids), **MODES[mode])).error == ""
    assert list_trigger_gaps(db) == []

    await db.load_batches(make_rows(8, 9), **MODES[mode])
    assert list_trigger_gaps(db)


@pytest.mark.parametrize("server", SERVERS[:3])
async def test_a_replaced_table_is_compared_if_it_has_a_trigger(
    request: pytest.FixtureRequest, tmp_path: Path, server: str
) -> None:
    db = open_warehouse(request, tmp_path, server)
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, mail varchar(9))")
    if server == "sqlite":
        update = "UPDATE t SET mail = lower(mail) WHERE id = NEW.id"
        db.execute_script(f"CREATE TRIGGER g AFTER INSERT ON t BEGIN {update};END")
    else:
        create_trigger(
            db, "NEW.mail := lower(NEW.mail)" if server == "postgresql" else "SET NEW.mail = lower(NEW.mail)"
        )
    await db.load_batches(make_rows(1, 2, mail="ada"), mode="replace")
    assert list_trigger_gaps(db) == []

    await db.load_batches(make_rows(1, mail="Ada"), mode="replace")
    assert db.execute_script("SELECT mail FROM t") == [("ada",)]
    assert "differs from its source in mail because of the trigger g" in list_trigger_gaps(db)[0]


@pytest.mark.parametrize("server", SERVERS[:3])
@pytest.mark.parametrize("mode", MODES)
async def test_a_trigger_may_correct_a_row(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, mode: str
) -> None:
    db = open_warehouse(request, tmp_path, server)
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, n int NOT NULL CHECK (n > 0))")
    create_trigger(db, "SET " * (server != "postgresql") + "NEW.n = abs(coalesce(NEW.n, 9))")
    await db.load_batches(make_rows(1, n=-1) + make_rows(2, n=None), **MODES[mode])
    assert (db.execute_script("SELECT * FROM t"), db.refused) == ([(1, 1), (2, 9)], [])


async def test_a_system_versioned_table_is_replaced(mariadb: str, tmp_path: Path) -> None:
    db = Warehouse(tmp_path, "mariadb", mariadb)
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, v int) WITH SYSTEM VERSIONING")
    for value in (1, 2):
        assert (await db.load_batches(make_rows(1, v=value))).error == ""
    assert db.execute_script("SELECT * FROM t") == [(1, 2)]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.campaign("*mysql8*")
async def test_a_row_may_refer_to_a_later_row(db: Warehouse, mode: str) -> None:
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, boss int, FOREIGN KEY (boss) REFERENCES t (id))")
    report = await db.load_batches(make_rows(1, boss=3) + make_rows(2, boss=1) + make_rows(3), **MODES[mode])
    assert (report.error, db.refused) == ("", [])
    report = await db.load_batches(make_rows(4, boss=9), **MODES[mode])
    assert report.error or db.refused
    assert db.execute_script("SELECT * FROM t") == [(1, 3), (2, 1), (3, None)]


@pytest.mark.parametrize("module", ["fts4", "fts5"])
async def test_a_trigger_of_sqlite_may_fill_a_full_text_index(tmp_path: Path, module: str) -> None:
    db = Warehouse(tmp_path, "sqlite")
    db.execute_script(f"CREATE TABLE t (id int, v text); CREATE VIRTUAL TABLE words USING {module}(v)")
    create_trigger(db, "INSERT INTO words VALUES (NEW.v)")
    assert (await db.load_batches(make_rows(1, v="a b"))).error == ""
    assert db.execute_script("SELECT v FROM words WHERE words MATCH 'b'") == [("a b",)]


@pytest.mark.parametrize("mode", MODES)
async def test_a_row_without_a_partition_becomes_a_dead_letter(postgresql: str, tmp_path: Path, mode: str) -> None:
    db = Warehouse(tmp_path, "postgresql", postgresql)
    db.execute_script(
        "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id); "
        "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (3) PARTITION BY HASH (id); "
        "CREATE TABLE lowest PARTITION OF low FOR VALUES WITH (MODULUS 1, REMAINDER 0); "
        "CREATE TABLE high PARTITION OF t FOR VALUES FROM (5) TO (9) PARTITION BY LIST (id); "
        "CREATE TABLE five PARTITION OF high FOR VALUES IN (5)"
    )
    assert (await db.load_batches(make_rows(1, 3, 5, 6), **MODES[mode])).error == ""
    assert (db.execute_script("SELECT * FROM t"), db.refused) == ([(1,), (5,)], [3, 6])


@pytest.mark.parametrize("server", SERVERS[:3])
@pytest.mark.parametrize("mode", ["upsert", "replace"])
async def test_a_column_of_the_user_keeps_its_type(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, mode: str
) -> None:
    db = open_warehouse(request, tmp_path, server)
    binary = "bytea" if server == "postgresql" else "blob"
    db.execute_script(f"CREATE TABLE t (id int PRIMARY KEY, n bigint, day date, raw {binary})")
    wrong = (
        make_rows(2, n=1.5)
        + make_rows(3, n="many")
        + make_rows(4, day="never")
        + make_rows(5, day=[1])
        + make_rows(6, raw=7)
    )
    await db.load_batches(make_rows(1, n=3.0, own=1), wrong + make_rows(7, own=0.5), **MODES[mode])
    assert db.execute_script("SELECT id, n, own FROM t") == [(1, 3, 1), (7, None, 0.5)]
    assert db.refused == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.campaign("*mysql8*")
async def test_generated_columns_identities_and_defaults(db: Warehouse, mode: str) -> None:
    serial = {"postgresql": "serial PRIMARY KEY", "sqlite": "INTEGER PRIMARY KEY"}
    db.execute_script(
        f"CREATE TABLE t (k {serial.get(db.server, 'int AUTO_INCREMENT PRIMARY KEY')}, id int UNIQUE, "
        "twice int GENERATED ALWAYS AS (id * 2) STORED, state varchar(9) NOT NULL DEFAULT 'new', mine int DEFAULT 7)"
    )
    await db.load_batches(make_rows(1, twice=0, state="old"), **MODES[mode])
    report = await db.load_batches(make_rows(2, twice=0, state="paid") + make_rows(3), **MODES[mode])
    assert (report.error, db.refused) == ("", [])
    expected = [(1, 2, "old", 7), (2, 4, "paid", 7), (3, 6, "new", 7)]
    assert db.execute_script("SELECT id, twice, state, mine FROM t") == expected[mode == "replace" :]
    assert db.execute_script("SELECT id FROM t WHERE k > 3") == [], "staged rows used up numbers"


@pytest.mark.parametrize("mode", MODES)
async def test_postgresql_fills_a_table_with_the_definition_of_the_source(
    postgresql: str, tmp_path: Path, mode: str
) -> None:
    db = Warehouse(tmp_path, "postgresql", postgresql)
    db.execute_script(
        "CREATE TYPE mood AS ENUM ('ok', 'so so'); CREATE DOMAIN code AS text CHECK (VALUE <> ''); "
        "CREATE TABLE source (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, "
        "u uuid, m mood, c code, texts text[], grid int[], moods mood[], docs jsonb[], raws bytea[], "
        "times timestamptz[], reals float8[], flags bool[], ip inet, twice int GENERATED ALWAYS AS (id * 2) STORED); "
        "CREATE TABLE t (LIKE source INCLUDING ALL); INSERT INTO source DEFAULT VALUES; "
        "INSERT INTO source VALUES (DEFAULT, DEFAULT, md5('a')::uuid, 'so so', 'x', "
        r"""ARRAY['', NULL, 'NULL', 'a"b\c', '{,}', E'\n'], '{{1,2},{NULL,4}}', '{ok,so so}', """
        r"""ARRAY['{"a":[1]}'::jsonb, '[1]'], ARRAY['\x00ff'::bytea], ARRAY[now()], '{NaN,0.1}', '{}', '::1')"""
    )
    for _ in range(1 if mode == "append" else 2):
        report = await db.load_batches(source={"plugin": "sql", "url": db.url, "table": "source"}, **MODES[mode])
        assert (report.error, db.refused) == ("", [])
    assert db.execute_script("SELECT t::text FROM t") == db.execute_script("SELECT source::text FROM source")


@pytest.mark.parametrize("action", ["CASCADE", "SET NULL"])
@pytest.mark.parametrize("options", [MODES["replace"], {**UPSERT, "on_delete": "delete"}], ids=["replace", "on_delete"])
@pytest.mark.campaign("*mysql8*")
async def test_deletes_never_cascade(db: Warehouse, action: str, options: dict[str, Any]) -> None:
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, v int)")
    await db.load_batches(make_rows(1, 2, 3, v=1), **options)
    db.execute_script(
        f"CREATE TABLE notes (t int, FOREIGN KEY (t) REFERENCES t (id) ON DELETE {action}); "
        "INSERT INTO notes VALUES (1)"
    )
    assert (await db.load_batches(make_rows(1, 2, 4, v=2), **options)).error == ""
    assert db.execute_script("SELECT * FROM t") == [(1, 2), (2, 2), (4, 2)]
    assert "notes" in (await db.load_batches(make_rows(2, v=2), **options)).error
    assert db.execute_script("SELECT * FROM t") == [(1, 2), (2, 2), (4, 2)]
    assert db.execute_script("SELECT * FROM notes") == [(1,)]


async def test_a_reported_delete_of_a_referenced_row_is_a_dead_letter(db: Warehouse) -> None:
    db.execute_script(
        "CREATE TABLE t (id int PRIMARY KEY, boss int, FOREIGN KEY (boss) REFERENCES t (id) ON DELETE CASCADE)"
    )
    await db.load_batches(
        make_rows(1, boss=4, _change="read") + make_rows(2, 4, _change="read"), on_delete="delete", **REPORTED
    )
    await db.load_batches(make_rows(2, 4, _change="delete"), on_delete="delete", **REPORTED)
    assert (db.execute_script("SELECT id, boss FROM t"), db.refused) == ([(1, 4), (4, None)], [4])


async def test_related_tables_are_replaced_together(db: Warehouse) -> None:
    db.execute_script(
        "CREATE TABLE b (id int PRIMARY KEY); "
        "CREATE TABLE a (id int PRIMARY KEY, b int, FOREIGN KEY (b) REFERENCES b (id) ON DELETE CASCADE)"
    )
    for n in (1, 2):
        assert (await db.load_batches({"a": make_rows(n, b=n)}, {"b": make_rows(n)}, table="{stream}")).error == ""
        assert db.execute_script("SELECT * FROM a") == [(n, n)]


@pytest.mark.parametrize("options", [MODES["replace"], {**UPSERT, "on_delete": "delete"}], ids=["replace", "on_delete"])
@pytest.mark.campaign("*mysql8*")
async def test_a_stream_without_records_empties_its_copy(db: Warehouse, options: dict[str, Any]) -> None:
    await db.load_batches({"a": make_rows(1), "b": make_rows(1)}, table="{stream}", **options)
    await db.load_batches({"a": make_rows(2)}, table="{stream}", **options)
    assert (db.execute_script("SELECT * FROM a"), db.execute_script("SELECT * FROM b")) == ([(2,)], [])
    await db.load_batches({}, table="{stream}", **options)
    assert db.execute_script("SELECT * FROM a") == []


@pytest.mark.parametrize("mode", MODES)
async def test_an_empty_table_gets_an_empty_copy(db: Warehouse, mode: str) -> None:
    db.execute_script("CREATE TABLE source (id int PRIMARY KEY, v text)")
    await db.load_batches(source={"plugin": "sql", "url": db.url, "table": "source"}, table="c_{stream}", **MODES[mode])
    assert db.execute_script("SELECT id, v FROM c_source") == []


async def test_a_later_stream_does_not_replace_a_table_of_the_user(db: Warehouse) -> None:
    db.execute_script("CREATE TABLE b (id int); INSERT INTO b VALUES (9)")
    for batch, code in (
        ({"a": make_rows(1)}, ""),
        ({"b": make_rows(1)}, "table-taken"),
        *[({"a": make_rows(1)}, "")] * 2,
    ):
        assert (await db.load_batches(batch, table="{stream}")).code == code
    assert db.execute_script("SELECT * FROM b") == [(9,)]


@pytest.mark.parametrize("mode", ["upsert", "replace"])
async def test_a_removed_field_becomes_null_and_a_column_of_the_user_stays(db: Warehouse, mode: str) -> None:
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, phone varchar(9) DEFAULT 'none', note text)")
    await db.load_batches(make_rows(1, phone="555", fax="556"), **MODES[mode])
    db.execute_script("UPDATE t SET note = 'by hand'")
    await db.load_batches(make_rows(1), **MODES[mode])
    assert db.execute_script("SELECT id, phone, fax, note FROM t") == [(1, None, None, "by hand")]


@pytest.mark.parametrize("on_delete", ["keep", "soft_delete"])
async def test_a_deleted_row_keeps_its_last_values(db: Warehouse, on_delete: str) -> None:
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, v int NOT NULL)")
    await db.load_batches(make_rows(1, 2, 3, v=1, _change="read"), on_delete=on_delete, **REPORTED)
    changes = (
        make_rows(2, v=2, _change="update")
        + make_rows(1, 2, 3, 9, _change="delete")
        + make_rows(3, v=3, _change="insert")
    )
    await db.load_batches(changes, on_delete=on_delete, **REPORTED)
    assert (db.execute_script("SELECT id, v FROM t"), db.refused) == ([(1, 1), (2, 2), (3, 3)], [])
    deleted = "_change = 'delete'" if on_delete == "keep" else "_deleted_at IS NOT NULL"
    assert db.execute_script(f"SELECT id FROM t WHERE {deleted}") == [(1,), (2,)]


async def test_sqlite_never_replaces_another_row(tmp_path: Path) -> None:
    db = Warehouse(tmp_path, "sqlite")
    db.execute_script("CREATE TABLE t (id int PRIMARY KEY, mail text UNIQUE ON CONFLICT REPLACE)")
    await db.load_batches(make_rows(1, 2, mail="a"), **UPSERT)
    assert (db.execute_script("SELECT * FROM t"), db.refused) == ([(1, "a")], [2])


@pytest.mark.parametrize("server", ["mysql8", "mariadb"])
async def test_rows_are_sent_in_packets_that_the_server_takes(
    request: pytest.FixtureRequest, tmp_path: Path, server: str
) -> None:
    db = open_warehouse(request, tmp_path, server)
    [(before,)] = db.execute_script("SELECT @@max_allowed_packet")
    db.execute_script(f"SET GLOBAL max_allowed_packet = {1 << 20}")
    texts = ["'" * 200_000, "é" * 200_000] * 3 + ["x" * 1_000_000, "x" * 1_100_000]
    try:
        await db.load_batches([{"id": n, "v": text} for n, text in enumerate(texts)], **UPSERT)
    finally:
        db.execute_script(f"SET GLOBAL max_allowed_packet = {before}")
    assert (db.execute_script("SELECT * FROM t") == [*enumerate(texts[:-1])], db.refused) == (True, [7])


async def test_dead_letters_are_stored_before_the_commit(tmp_path: Path) -> None:
    """Otherwise a crash between the two would lose the record without a trace."""
    seen = []

    async def ask(call: Any) -> Any:
        seen.append(([letter.position for letter in call.letters], warehouse.execute_script("SELECT * FROM t")))
        return True

    class WithLedger(Warehouse):
        def make_host(self) -> PluginHost:
            return dataclasses.replace(super().make_host(), ask=ask)

    warehouse: Warehouse = WithLedger(tmp_path, "sqlite")
    warehouse.execute_script("CREATE TABLE t (id int CHECK (id <> 3))")
    await warehouse.load_batches([{"id": None}, *make_rows(1)], [{"id": None}, *make_rows(2, 3)], **UPSERT)
    assert seen == [([[1, 1, 0], [2, 1, 0]], []), ([[2, 1, 2]], [])]
    assert warehouse.execute_script("SELECT * FROM t") == [(1,), (2,)]

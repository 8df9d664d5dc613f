"""The plan names each value that the load would reject or change, and no other."""

import contextlib
import sqlite3
from pathlib import Path

import pytest

from tests.node.commands.migrate.structure.moving import Move, create_owned_database
from tests.plugins.databases import ScratchDatabase

pytestmark = pytest.mark.core

CASES = [
    ("bigint", "1", "3000000000", "int", "misfit"),
    ("int", "1", "2", "boolean", "misfit"),
    ("text", "'1'", "'one'", "int", "misfit"),
    ("text", "NULL", "'x'", "uuid", "misfit"),
    ("text", "'[]'", "'['", "jsonb", "misfit"),
    ("decimal(9,3)", "1.5", "1000", "numeric(4,2)", "misfit"),
    ("decimal(9,3)", "1.5", "1.555", "numeric(4,2)", "rounding"),
    ("double precision", "0.5", "0.123456789012", "real", "rounding"),
    ("text", "'2024-01-01'", "'2024-01-01 10:00'", "date", "rounding"),
    ("text", "'10:00:00'", "'10:00:00.5'", "time(0)", "rounding"),
    ("text", "'20240229000000'", "'20230229000000'", "timestamp", "invalid-date"),
    ("text", "'20240229000000'", "'00000000000000'", "timestamp", "zero-date"),
    ("bigint", "1700000000", "1700000000000", "timestamp", "invalid-date"),
    ("bigint", "1700000000000", "1700000000", "timestamp", "milliseconds"),
    ("int", "0", "5", "timestamp", "seconds"),
    ("bigint", "NULL", "5", "interval", "microseconds"),
    ("blob", "NULL", "x'ff112233445566778899aabbccddee00'", "uuid", "byte-order"),
    ("date", "NULL", "'2024-01-01'", "bigint", "seconds"),
    ("blob", "x'c3a4'", "x'e4'", "text", "bytes"),
    ("blob", "x'61'", "x'6100'", "text", "nul"),
    ("text", "'happy'", "'sad'", "mood", "refused"),
    ("text", "'::1'", "'host'", "inet", "refused"),
    ("int", "1", "-1", "positive", "refused"),
    ("int", "1", "2", "int CHECK ({} < 2)", "refused"),
    ("int", "1", "1", "int UNIQUE", "refused"),
    ("varchar(9) UNIQUE", "'1'", "'1.0'", "numeric UNIQUE", "refused"),
]
"""The type in the source, a good and a bad value, the type in the sink, and the kind of the finding."""


@pytest.mark.parametrize("system", ["sqlite", "mariadb", "postgresql"])
async def test_one_plan_names_all_bad_values(
    system: str, postgresql: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    cases = CASES + [("text", "'ä'", "CAST(x'e4' AS text)", "text", "misfit")] * (system == "sqlite")
    given, good, bad, stored, kinds = zip(*cases, strict=True)
    old, new = (", ".join(f"c{n} {name.format(f'c{n}')}" for n, name in enumerate(names)) for names in (given, stored))
    script = f"""
        CREATE TABLE good ({old}); INSERT INTO good VALUES ({", ".join(good)});
        CREATE TABLE bad ({old}); INSERT INTO bad VALUES ({", ".join(good)}), ({", ".join(bad)});
        CREATE TABLE users (user_password blob, mail text); INSERT INTO users VALUES (x'7a7a7a', 'a'), (NULL, 'A')"""
    source: str | Path = tmp_path / "old.db"
    if system == "sqlite":
        with contextlib.closing(sqlite3.connect(source)) as db:
            db.executescript(script)
    else:
        script = (
            script.replace("blob", "bytea").replace(" x'", r" '\x").replace("(x'", r"('\x")
            if system == "postgresql"
            else script
        )
        database = ScratchDatabase(request.getfixturevalue(system))
        database.run(*script.split(";"))
        source = database.url
    sink = create_owned_database(postgresql)
    sink.run(
        "CREATE TYPE mood AS ENUM ('happy')",
        "CREATE DOMAIN positive AS int CHECK (VALUE > 0)",
        f"CREATE TABLE good ({new})",
        f"CREATE TABLE bad ({new})",
        "CREATE TABLE users (user_password text, mail text, words tsvector, host text, other text)",
        "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.host = NEW.other; RETURN NEW; END'",
        "CREATE TRIGGER a BEFORE INSERT ON users FOR EACH ROW EXECUTE FUNCTION f()",
        """CREATE TRIGGER b BEFORE INSERT ON users FOR EACH ROW
        EXECUTE FUNCTION tsvector_update_trigger(words, 'pg_catalog.simple', mail)""",
        "CREATE UNIQUE INDEX ON users (lower(mail))",
    )
    plan = await Move(source, sink.url).make_plan()
    expected = ["refused:users.mail", "sink-column:users.words", "sink-column:users.host"]
    expected += [f"{kind}:bad.c{n}" for n, kind in enumerate(kinds)]
    assert sorted(finding.name for finding in plan.list_open_findings([])) == sorted(expected)
    assert "zzz" not in str(plan.findings)

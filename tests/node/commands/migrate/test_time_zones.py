"""Migrations with a server outside UTC. The servers' own conversions, and Django's export, are the judges."""

import contextlib
import os
import sqlite3
import subprocess
import sysconfig
from pathlib import Path

import pytest
from yarl import URL

from tests.node.commands.copy.conftest import COMMAND
from tests.node.commands.migrate.conftest import list_problems, read_report, run_migration, start_migration
from tests.node.commands.migrate.zoned_tables import INSTANT, NEW_TABLE, NOON, OLD_TABLE, require_converted
from tests.node.time_zones import BERLIN, SHANGHAI, berlin_mysql, create_zoned_database, read_values
from tests.plugins.databases import ScratchDatabase
from tests.support.psql import run_psql
from tests.support.servers import ROOT

__all__ = ["berlin_mysql"]
pytestmark = pytest.mark.slow

GAINED = f"timestamp {NOON} AT TIME ZONE '{{zone}}'"
LOST = f"timestamptz {INSTANT} AT TIME ZONE '{{zone}}'"
FORMS = {
    "plain": ("DATETIME", NOON, "timestamptz", GAINED),
    "spelled": ("TEXT", NOON, "timestamptz", GAINED),
    "digits": ("TEXT", "'20240701120000'", "timestamptz", GAINED),
    "dated": ("DATE", "'2024-07-01'", "timestamptz", f"{GAINED} - interval '12 hours'"),
    "counted": ("DATETIME", NOON, "int", f"extract(epoch FROM {GAINED})"),
    "mixed": (
        "DATETIME",
        f"iif(n, {NOON}, {INSTANT})",
        "timestamptz",
        f"CASE id WHEN 1 THEN {GAINED} ELSE {INSTANT} END",
    ),
    "zoned": ("DATETIME", INSTANT, "timestamp", LOST),
    "seconds": ("INT", "1719835200", "timestamp", LOST),
    "same_local": ("TEXT", NOON, "timestamp", NOON),
    "same_instant": ("DATETIME", INSTANT, "timestamptz", INSTANT),
    "same_seconds": ("INT", "1719835200", "timestamptz", INSTANT),
}
"""A column -> its type in SQLite, its value in row `n`, and the same two in PostgreSQL."""
ZONES = pytest.mark.parametrize("zone", ["UTC", SHANGHAI])


def state_zone(zone: str) -> list[str]:
    return [] if zone == "UTC" else ["--data-timezone", zone]


@pytest.mark.core
@ZONES
def test_each_form_of_a_time_gets_the_same_zone(postgresql: str, zone: str) -> None:
    old, new = (", ".join(f"{name} {form[side]}" for name, form in FORMS.items()) for side in (0, 2))
    values = ", ".join(form[1] for form in FORMS.values())
    with contextlib.closing(sqlite3.connect("app.db")) as db:
        db.execute(f"CREATE TABLE t (id INTEGER PRIMARY KEY, {old})")
        db.executescript(f"INSERT INTO t SELECT n, {values} FROM (SELECT 0 AS n UNION SELECT 1)")
    sink = create_zoned_database(postgresql, BERLIN, f"CREATE TABLE t (id int PRIMARY KEY, {new})")

    plan, verdict = run_migration("app.db", sink, *state_zone(zone)).split("Safe to switch")
    for name, (*_, expected) in FORMS.items():
        assert len(run_psql(sink, f"SELECT id FROM t WHERE {name} = {expected.format(zone=zone)}")) == 2, name
    for text in (plan, verdict):
        assert f"read as {zone} in t.plain, t.spelled, t.digits, t.dated, t.counted, t.mixed\n" in text
        assert f"stored as {zone} in t.zoned, t.seconds\n" in text
        assert "--data-timezone" in text

    empty = create_zoned_database(postgresql, BERLIN)
    assert f"read as {zone} in t.mixed\n" in run_migration("app.db", empty, *state_zone(zone))
    assert run_psql(empty, "SELECT mixed FROM t ORDER BY id") == run_psql(sink, "SELECT mixed FROM t ORDER BY id")


@ZONES
def test_the_log_and_a_later_call_keep_the_zone(postgresql_logical: str, zone: str) -> None:
    source = create_zoned_database(postgresql_logical, BERLIN, OLD_TABLE)
    sink = create_zoned_database(postgresql_logical, BERLIN, NEW_TABLE)
    with start_migration(source, sink, "--follow", *state_zone(zone)) as migration:
        migration.wait_until_ready()
        assert f"times in {zone}" in run_migration(source, sink, "--cut-over", "--data-timezone", BERLIN, code=2)

    run_psql(source, "INSERT INTO t VALUES (4, now(), now())")
    assert f"{zone} in t.gains" in run_migration(source, sink, "--cut-over")
    require_converted(source, sink, zone)


@ZONES
def test_mysql_gains_and_loses_a_zone(berlin_mysql: str, postgresql: str, zone: str) -> None:
    source = ScratchDatabase(berlin_mysql)
    source.run(
        "CREATE TABLE t (id int PRIMARY KEY, gains datetime, loses timestamp NULL, spelled text)",
        f"INSERT INTO t VALUES (1, {NOON}, FROM_UNIXTIME(1719835200), {NOON})",
    )
    sink = create_zoned_database(postgresql, "UTC", f"{NEW_TABLE}; ALTER TABLE t ADD spelled timestamptz")
    assert f"{zone} in t.gains, t.spelled" in run_migration(source.url, sink, *state_zone(zone))
    assert run_psql(sink, "TABLE t") == run_psql(sink, f"SELECT 1, {GAINED}, {LOST}, {GAINED}".format(zone=zone))

    other = ScratchDatabase(berlin_mysql)
    other.run("CREATE TABLE t (id int PRIMARY KEY, gains timestamp NULL, loses datetime, spelled text)")
    assert f"{zone} in t.loses" in run_migration(source.url, other.url, *state_zone(zone))
    hours = 0 if zone == "UTC" else 8
    stored = read_values(other, "SELECT UNIX_TIMESTAMP(gains), hour(loses) FROM t")
    assert stored == [(1719835200 - 3600 * hours, 12 + hours)]


def test_the_plan_names_only_what_a_zone_changes(postgresql: str) -> None:
    rows = "INSERT INTO t VALUES (4, '2024-03-31 02:30', '2024-10-27 00:30Z')"
    source = create_zoned_database(postgresql, "UTC", f"{OLD_TABLE}; {rows}")
    sink = create_zoned_database(postgresql, "UTC", NEW_TABLE)
    assert "zone" not in run_migration(source, sink, "--dry-run")
    assert "zone" not in run_migration(source, create_zoned_database(postgresql, BERLIN, OLD_TABLE), "--dry-run")
    assert "'Berlin' is not a time zone" in run_migration(source, sink, "--data-timezone", "Berlin", code=2)

    report = read_report(source, sink, *state_zone(BERLIN), code=1)
    assert list_problems(report) == ["clock-change:t.gains", "clock-change:t.loses"]
    run_migration(source, sink, *state_zone(BERLIN), "--accept", "clock-change:*")
    require_converted(source, sink, BERLIN)


def create_changed_columns(server: str, zone: str, columns: dict[str, tuple[str, str, str]]) -> tuple[str, str]:
    """Create a source with one row, and a sink. `columns`: a name -> its value, and its type on each side."""
    old, new = (", ".join(f"{name} {form[side]}" for name, form in columns.items()) for side in (1, 2))
    row = f"INSERT INTO t VALUES (1, {', '.join(form[0] for form in columns.values())})"
    source = create_zoned_database(server, zone, f"CREATE TABLE t (id int PRIMARY KEY, {old}); {row}")
    return source, create_zoned_database(server, zone, f"CREATE TABLE t (id int PRIMARY KEY, {new})")


@pytest.mark.core
def test_arrays_are_named_and_must_be_accepted_beside_another_zone(postgresql: str) -> None:
    columns = {
        "gains": ("'{2024-07-01 12:00}'", "timestamp[]", "timestamptz[]"),
        "loses": ("'{{2024-07-01 12:00Z}}'", "timestamptz[][]", "timestamp[][]"),
        "days": ("'{2024-07-01}'", "date[]", "timestamptz[]"),
        "same": ("'{2024-07-01 12:00}'", "timestamp[]", "timestamp[]"),
    }
    source, sink = create_changed_columns(postgresql, BERLIN, columns)
    report = read_report(source, sink, *state_zone(BERLIN), code=1)
    assert list_problems(report) == ["time-zone:t.gains", "time-zone:t.loses", "time-zone:t.days"]

    for text in run_migration(source, sink).split("Safe to switch"):
        assert "in UTC, whatever --data-timezone states, in t.gains, t.loses, t.days\n" in text
    assert run_psql(sink, f"SELECT id FROM t WHERE gains[1] = {INSTANT} AND loses[1][1] = {NOON}") == ["1"]


def test_a_range_that_changes_its_zone_is_refused_before_the_load(postgresql: str) -> None:
    columns = {
        "gains": ("'[2024-07-01 12:00,)'", "tsrange", "tstzrange"),
        "loses": ("'{[2024-07-01 12:00Z,)}'", "tstzmultirange", "tsmultirange"),
        "unbounded": ("'(,)'", "tsrange", "tstzrange"),
        "same": ("'[2024-07-01 12:00Z,)'", "tstzrange", "tstzrange"),
    }
    source, sink = create_changed_columns(postgresql, "UTC", columns)
    assert list_problems(read_report(source, sink, code=1)) == ["time-zone:t.gains", "time-zone:t.loses"]
    assert run_psql(sink, "TABLE t") == []

    run_psql(sink, "ALTER TABLE t ALTER gains TYPE tsrange USING NULL, ALTER loses TYPE tstzmultirange USING NULL")
    run_migration(source, sink)
    assert run_psql(sink, "TABLE t") == run_psql(source, "TABLE t")


def read_diff(*arguments: str, code: int) -> str:
    done = subprocess.run([COMMAND[0], "diff", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.core("Europe/Berlin-UTC")
@pytest.mark.parametrize(("servers", "zone"), [(BERLIN, "UTC"), ("UTC", SHANGHAI)])
def test_a_later_diff_does_not_guess_the_zone(postgresql: str, servers: str, zone: str) -> None:
    source = create_zoned_database(postgresql, servers, OLD_TABLE)
    sink = create_zoned_database(postgresql, servers, NEW_TABLE)
    run_migration(source, sink, *state_zone(zone))

    for _ in range(2):  # the first repair leaves state tables in the sink
        refusal = read_diff(source, sink, "--repair", "--yes", code=3)
        assert "the times in gains, loses" in refusal
        assert "--set data_timezone=" in refusal
        require_converted(source, sink, zone)

        run_psql(sink, "DELETE FROM t WHERE id = 1")
        read_diff(source, sink, "--repair", "--yes", "--set", f"data_timezone={zone}", code=0)
        require_converted(source, sink, zone)


def test_a_missing_row_is_reported_but_not_repaired_in_a_guessed_zone(postgresql: str) -> None:
    """No other row shows that the zone of the servers is the wrong one."""
    source = create_zoned_database(postgresql, BERLIN, OLD_TABLE)
    sink = create_zoned_database(postgresql, BERLIN, NEW_TABLE)
    assert "3 missing" in read_diff(source, sink, code=1)
    assert "--set data_timezone=" in read_diff(source, sink, "--repair", "--yes", code=1)
    assert run_psql(sink, "TABLE t") == []

    same = create_zoned_database(postgresql, BERLIN, f"{OLD_TABLE}; UPDATE t SET gains = now()")
    read_diff(source, same, "--repair", "--yes", code=0)


def manage_django(*arguments: str) -> str:
    python = ROOT / ".venv-django/bin/python"
    if not python.exists():
        pytest.skip("Django is not installed: run `make servers`")
    variables = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}
    return subprocess.check_output([python, "-m", "django", *arguments], env=variables, text=True)


@pytest.mark.core("UTC")
@pytest.mark.parametrize("zone", ["UTC", BERLIN])
def test_django_reads_the_same_times(postgresql: str, zone: str) -> None:
    """Django keeps UTC in SQLite, or local times without `USE_TZ`."""
    sink = create_zoned_database(postgresql, BERLIN)
    url = URL(sink)
    address = {"NAME": url.name, "USER": url.user, "HOST": url.host, "PORT": url.port}
    databases = {
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"},
        "new": {"ENGINE": "django.db.backends.postgresql", **address},
    }
    Path("settings.py").write_text(
        f"import sys; sys.path.append({sysconfig.get_path('purelib')!r})\n"  # for psycopg
        f"DATABASES = {databases}; TIME_ZONE = {BERLIN!r}; USE_TZ = {zone == 'UTC'}; SECRET_KEY = 'x'\n"
        "INSTALLED_APPS = ['django.contrib.auth', 'django.contrib.contenttypes']"
    )
    for name in databases:
        manage_django("migrate", "--database", name)
    manage_django("createsuperuser", "--no-input", "--username", "ada", "--email", "ada@example.org")

    verdict = run_migration("app.db", sink, "--yes", *state_zone(zone)).split("Safe to switch")[1]
    assert manage_django("dumpdata", "--database", "new") == manage_django("dumpdata")
    assert "auth_user.date_joined" in verdict

    if zone == "UTC":  # the server's zone would shift the times
        assert "--set data_timezone=" in read_diff("app.db", sink, "-t", "auth_user", "--repair", "--yes", code=3)
        assert manage_django("dumpdata", "--database", "new") == manage_django("dumpdata")

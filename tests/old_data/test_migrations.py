"""A migration continues although its record names no time zone."""

import subprocess
import sys

import pytest

from tests.node.commands.copy.conftest import _home
from tests.node.commands.migrate.conftest import run_migration
from tests.node.commands.migrate.zoned_tables import NEW_TABLE, OLD_TABLE, require_converted
from tests.node.time_zones import BERLIN, create_zoned_database
from tests.support.psql import run_psql

__all__ = ["_home"]
pytestmark = pytest.mark.slow

EARLIER_VERSION = """
import sys
from node.commands.migrate import planning, session
from node.commands.migrate.endpoints import MigrationArguments
from node.commands.migrate.migrator import Migrator

async def skip(*_): pass
async def interrupt(*_): raise OSError("interrupted")

source, sink, step = sys.argv[1:]
planning.UTC = ""
planning.plan_time_zone = session.adopt_time_zone = skip
setattr(Migrator if hasattr(Migrator, step) else session.MigrationSession, step, interrupt)
session.run_migration(MigrationArguments(source=source, sink=sink), "table")
"""
"""Migrates up to a step without recording a zone, so that the copies use those of the servers, as in version 3.3.0."""


@pytest.mark.parametrize(
    ("step", "zone"), [pytest.param("_build_indexes", "UTC", marks=pytest.mark.core), ("_finish_migration", BERLIN)]
)
def test_an_earlier_migration_is_loaded_again_unless_it_has_a_verdict(postgresql: str, step: str, zone: str) -> None:
    source = create_zoned_database(postgresql, BERLIN, OLD_TABLE)
    sink = create_zoned_database(postgresql, BERLIN, NEW_TABLE)
    subprocess.run([sys.executable, "-c", EARLIER_VERSION, source, sink, step], check=True)
    run_psql(sink, """UPDATE _collect_migration SET content = content::jsonb - 'time_zone' || '{"format": 1}'""")
    require_converted(source, sink, BERLIN)

    assert f"read as {zone} in t.gains" in run_migration(source, sink, "--yes")
    require_converted(source, sink, zone)

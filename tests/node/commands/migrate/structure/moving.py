"""Plans and builds the structure of one database in another, as a migration does around its load."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec

from node.commands.migrate.structure.building import run_phase
from node.commands.migrate.structure.checking import check_structure
from node.commands.migrate.structure.plan import PHASES, Phase, Severity, StructurePlan
from node.commands.migrate.structure.planning import plan_structure
from node.commands.migrate.structure.sequences import set_sequences
from plugins.sql.database import Database
from plugins.sql.url import ConnectionSettings, parse_database_url
from tests.plugins.databases import ScratchDatabase


def create_owned_database(server: str) -> ScratchDatabase:
    """A database of PostgreSQL whose `url` names its owner, who is no superuser."""
    db = ScratchDatabase(server)
    db.run(f"CREATE ROLE owner_{db.name} LOGIN", f"ALTER DATABASE {db.name} OWNER TO owner_{db.name}")
    db.url = db.url.replace("postgres@", f"owner_{db.name}@")
    return db


async def connect(place: str | Path, target: str = "") -> Database:
    if isinstance(place, Path):
        settings = ConnectionSettings(url=parse_database_url(f"sqlite:{place.name}"), file=place, target=target)
    else:
        settings = ConnectionSettings(url=parse_database_url(place), target=target)
    return await settings.create_database().connect()


class Move:
    """`source`: a URL, or the path of an SQLite file."""

    plan: StructurePlan

    def __init__(self, source: str | Path, sink: str) -> None:
        self.source = source
        self.sink = sink

    @contextlib.asynccontextmanager
    async def connect_both(self) -> AsyncIterator[tuple[Database, Database]]:
        async with contextlib.AsyncExitStack() as stack:
            source = await connect(self.source)
            stack.push_async_callback(source.close)
            sink = await connect(self.sink, "structure")
            stack.push_async_callback(sink.close)
            yield source, sink

    async def make_plan(self, *exclude: str) -> StructurePlan:
        async with self.connect_both() as (source, sink):
            plan = await plan_structure(source, sink, exclude=exclude)
        self.plan = msgspec.json.decode(msgspec.json.encode(plan), type=StructurePlan)
        return self.plan

    def list_names(self, severity: Severity) -> list[str]:
        return sorted(finding.name for finding in self.plan.findings if finding.severity == severity)

    async def build(self, phases: Sequence[Phase] = PHASES) -> None:
        """Runs each phase twice, as after a crash at its end."""
        for phase in phases:
            for _ in range(2):
                if phase == "cutover":
                    async with self.connect_both() as (source, sink):
                        await set_sequences(source, sink, self.plan)
                await run_phase(lambda: connect(self.sink, "structure"), self.plan, phase, workers=2)

    async def check(self) -> list[str]:
        async with self.connect_both() as (source, sink):
            return sorted(finding.name for finding in await check_structure(source, sink, self.plan))


async def run_script(url: str, script: str) -> None:
    db = await connect(url, "script")
    try:
        await db.execute_script(script)
    finally:
        await db.close()


async def prepare(server: str, script: str) -> tuple[ScratchDatabase, ScratchDatabase, Move]:
    source = ScratchDatabase(server)
    sink = create_owned_database(server)
    await run_script(source.url, script)
    return source, sink, Move(source.url, sink.url)

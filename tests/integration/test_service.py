"""How a capability is added to a node: a small one, on two nodes of a mesh, used over HTTP."""

import asyncio
import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from collect_node import AsyncClient, ProblemError
from node.api.route import get
from node.base.calls import Call, handles
from node.base.problems import build_refusal
from node.security.shared_records import SharedRecords
from node.service import Service, ServiceHost
from node.services.catalog import SERVICES
from node.spec.effective import decode_spec
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = pytest.mark.costly


class ReadNote(Call[str], name="note"):
    """Any node -> all nodes: send the note."""


class Author(msgspec.Struct, frozen=True):
    """A node that keeps a note."""

    key: bytes
    kept_until: float = math.inf

    def merge(self, _other: "Author") -> "Author":
        return self

    def validate(self, _now: float) -> None:
        pass


class Authors(SharedRecords[Author]):
    name = label = file = "authors"
    record_type = Author
    max_records = 10


class Notes(Service):
    """Each node keeps a note. Any node shows the notes of all."""

    shared_records = (Authors,)
    tag = "notes"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self.checks = (self._check,)

    @get("/v1/notes", role="viewer")
    async def list_notes(self) -> list[str]:
        """List the notes of all nodes."""
        notes = await self.host.ask_live_nodes(ReadNote())
        return sorted(filter(None, notes.values()))

    @handles
    async def _read_note(self, _: ReadNote) -> str:
        return f"this is node {self.host.config.node.name}"

    async def _check(self, _tenant: str, specs: Sequence[bytes]) -> None:
        if any(decode_spec(spec).name == "notes" for spec in specs):
            raise build_refusal(403, "reserved-name", "no task may be called notes")

    async def run(self) -> None:
        me = Author(self.host.config.node.name.encode())
        await self.host.share_records(self.host.get_shared_records(Authors), me)

    def list_warnings(self) -> Iterable[str]:
        return [f"notes are an example with {len(self.host.get_shared_records(Authors).list_records(0))} authors"]


@pytest.fixture
async def other(tmp_path: Path) -> AsyncIterator[NodeApp]:
    """The second of two nodes."""
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            token = get_join_token(apps[0]) if apps else None
            app = NodeApp(make_local_config(tmp_path, name), join=token, services=(*SERVICES, Notes))
            await app.start()
            stack.push_async_callback(app.stop)
            apps.append(app)
        await wait_until_ready(*apps)
        yield apps[1]


async def test_a_custom_service_adds_routes_checks_and_shared_records(other: NodeApp) -> None:
    async with AsyncClient([other.url]) as client:
        notes = await client.request("GET", "/v1/notes", list[str])
        assert notes == ["this is node first", "this is node second"]
        task = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
        with pytest.raises(ProblemError, match="no task may be called notes") as refused:
            await client.submit_task({**task, "name": "notes"})
        assert refused.value.problem.status == 403
        assert (await client.submit_task({**task, "name": "note"})).name == "note"
        with pytest.raises(ProblemError, match="no task may be called notes"):
            await client.replace_task("note", {**task, "name": "notes"}, yes=True)
        async with asyncio.timeout(HANG_TIMEOUT):
            while "notes are an example with 2 authors" not in "\n".join((await client.get_cluster()).warnings):
                await asyncio.sleep(0.05)
        await wait_until((other.config.node.data_dir / "authors").exists, "the authors are saved")
        assert "/v1/notes" in (await client.get_openapi())["paths"]

"""How a capability is added to a node: a small one, on two nodes of a mesh, used over HTTP."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from node.api.request import check_parameters
from node.api.response import json_answer
from node.api.route import Route, part
from node.app import App
from node.client.client import Client, ProblemError
from node.problems import refuse
from node.service import Host, Service
from node.services import SERVICES
from node.spec.effective import decode_spec
from tests.node.running import local_config, ready, token_of


async def read_notes(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(await part(request, Notes).everywhere())


class Notes(Service):
    """Each node keeps a note. Any node shows the notes of all."""

    routes = (
        Route(
            method="GET",
            path="/v1/notes",
            handler=read_notes,
            name="read_notes",
            about="The notes of all nodes.",
            tag="notes",
            answers={200: list[str]},
        ),
    )

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.parts = (self,)
        self.calls = {"note": self._note}
        self.checks = (self._check,)

    async def everywhere(self) -> list[str]:
        notes = await self.host.rpc.call_all(self.host.core.ownership.live(), "note", {})
        return sorted(notes.values())

    async def _note(self, _: dict[str, Any]) -> str:
        return f"this is node {self.host.config.node.name}"

    async def _check(self, _tenant: str, specs: Sequence[bytes]) -> None:
        if any(decode_spec(spec).name == "notes" for spec in specs):
            raise refuse(403, "reserved-name", "no task may be called notes")

    def warnings(self) -> Iterable[str]:
        return ["notes are an example"]


@pytest.fixture
async def other(tmp_path: Path) -> AsyncIterator[App]:
    """The second of two nodes."""
    async with AsyncExitStack() as stack:
        apps: list[App] = []
        for name in ("first", "second"):
            token = token_of(apps[0]) if apps else None
            app = App(local_config(tmp_path, name), join=token, services=(*SERVICES, Notes))
            await app.start()
            stack.push_async_callback(app.stop)
            apps.append(app)
        await ready(*apps)
        yield apps[1]


async def test_a_service_of_ones_own(other: App) -> None:
    async with Client([other.url]) as client:
        notes = await client.request("GET", "/v1/notes", list[str])
        assert notes == ["this is node first", "this is node second"]
        task = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
        with pytest.raises(ProblemError, match="no task may be called notes") as refused:
            await client.submit({**task, "name": "notes"})
        assert refused.value.problem.status == 403
        assert (await client.submit({**task, "name": "note"})).name == "note"
        with pytest.raises(ProblemError, match="no task may be called notes"):
            await client.replace("note", {**task, "name": "notes"})
        assert "notes are an example" in "\n".join((await client.cluster()).warnings)
        assert "/v1/notes" in (await client.openapi())["paths"]

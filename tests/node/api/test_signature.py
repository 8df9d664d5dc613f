"""A method's signature and docstring decide what a route accepts, and how it is described."""

from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

import pytest
from aiohttp import ClientSession
from msgspec import Meta

from node.api.openapi import build_openapi
from node.api.request import IfMatch, PageSize
from node.api.response import JSON, NDJSON, Reply
from node.api.route import find_routes, get, post
from node.api.signature import Param
from node.spec.model import RequestBody
from tests.node.api.conftest import serve_routes

Topic = Annotated[str, Meta(pattern="^[a-z]+$"), Param(error="is not a word")]


class Note(RequestBody):
    text: str


class NoteRoutes:
    tag = "notes"

    @get("/notes/{topic}", role="viewer", answer_media=(JSON, NDJSON))
    async def list_notes(
        self, topic: Topic, order: Literal["old", "new"], limit: PageSize = 7, *, full: bool = False
    ) -> list[Any]:
        """List the notes
        on a topic.

        A second paragraph.

        Args:
            order: Which notes
                come first.
        """
        return [topic, order, limit, full]

    @post("/notes", role="operator", status=201)
    async def add_note(self, body: Note, revision: IfMatch) -> Reply[Note]:
        """Add a note."""
        return Reply(body, {"ETag": str(revision)})

    @post("/notes/{action:hide|show}", name="{action}_notes", role="operator")
    async def toggle_notes(self, action: str) -> str:
        """Have the node {action} all notes."""
        return action


@pytest.fixture
async def http() -> AsyncIterator[ClientSession]:
    async with serve_routes(*find_routes(NoteRoutes())) as url, ClientSession(url) as session:
        yield session


async def test_arguments_are_converted_or_get_their_defaults(http: ClientSession) -> None:
    assert await (await http.get("/notes/x?order=new")).json() == ["x", "new", 7, False]
    lines = await http.get("/notes/x?order=old&limit=1000&full=TRUE", headers={"Accept": NDJSON})
    assert await lines.text() == '"x"\n"old"\n1000\ntrue\n'


@pytest.mark.parametrize(
    ("target", "detail"),
    [
        ("x", "order: is needed: which notes come first"),
        ("x%0A?order=old", "topic: is not a word"),
        ("x?order=any", "order: is not valid"),
        ("x?order=old&limit=1001", "limit: must be a whole number from 1 to 1000"),
        ("x?order=old&limit=", "limit: must be a whole number from 1 to 1000"),
        ("x?order=old&full=yes", "full: must be true or false"),
        ("x?order=old&limt=1", "limt: unknown parameter; did you mean 'limit'?"),
        ("x?order=old&topic=y", "topic: unknown parameter"),
    ],
)
async def test_a_bad_parameter_is_refused(http: ClientSession, target: str, detail: str) -> None:
    response = await http.get(f"/notes/{target}")
    assert (response.status, (await response.json())["detail"]) == (400, detail)


async def test_bodies_and_headers_are_checked(http: ClientSession) -> None:
    added = await http.post("/notes", json={"text": "a"}, headers={"If-Match": '"3"'})
    assert (added.status, added.headers["ETag"], await added.json()) == (201, "3", {"text": "a"})
    assert (await http.post("/notes", json={"text": 1})).status == 422
    assert (await http.post("/notes", json={"text": "a"}, headers={"If-Match": "x"})).status == 400
    assert await (await http.post("/notes/show")).json() == "show"
    assert (await http.post("/notes/show", json={"text": "a"})).status == 422


def test_the_description_follows_signature_and_docstring() -> None:
    paths = build_openapi(tuple(find_routes(NoteRoutes)), "1")["paths"]
    listing = paths["/notes/{topic}"]["get"]
    assert (listing["summary"], listing["description"]) == (
        "List the notes on a topic.",
        "A second paragraph.",
    )
    topic, order, limit, _ = listing["parameters"]
    assert (topic["in"], order["required"], limit["required"]) == ("path", True, False)
    assert order["description"] == "Which notes come first."
    assert limit["schema"] == {"type": "integer", "minimum": 1, "maximum": 1000}
    hiding = paths["/notes/hide"]["post"]
    assert (hiding["operationId"], hiding["summary"]) == ("hide_notes", "Have the node hide all notes.")
    assert hiding["parameters"] == []


def test_a_parameter_that_cannot_be_checked_is_an_error_at_import() -> None:
    async def read_number(number: int) -> int:
        return number

    with pytest.raises(TypeError, match="number must be"):
        get("/number")(read_number)

"""The client when nodes come and go."""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient, InvalidInput, ProblemError, Unreachable
from collect_node.client import connection
from gossip.member import Member
from node.api.server import HttpServer
from node.base.problems import Refused, build_refusal
from node.service import Service, ServiceHost
from node.services.catalog import SERVICES
from sharding.ids import parse_task_id
from tests.node.core.harness import CoreHarness, make_member
from tests.node.host import get_server_url, open_host, serve_services
from tests.support.waiting import HANG_TIMEOUT, NEVER

VALID_TASK: dict[str, Any] = {"source": {"plugin": "files", "path": "in.csv"}, "sink": {"plugin": "log"}}


class RefusingService(Service):
    """Refuses every submit while `refusal` is set."""

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self.refusal: Refused | None = None
        self.checks = (self._check,)

    async def _check(self, _tenant: str, _specs: Sequence[bytes]) -> None:
        if self.refusal is not None:
            raise self.refusal


class HttpNode:
    """A node that is reached by HTTP alone."""

    def __init__(self, harness: CoreHarness, host: ServiceHost, server: HttpServer) -> None:
        self.harness, self.host, self.stop, self.url = harness, host, server.stop, get_server_url(server)
        (self.intake,) = (service for service in host.services if isinstance(service, RefusingService))


@asynccontextmanager
async def run_node(folder: Path, name: str) -> AsyncIterator[HttpNode]:
    harness = CoreHarness(name)
    harness.set_members()
    async with open_host(harness, folder) as host, serve_services(host, (*SERVICES, RefusingService)) as server:
        yield HttpNode(harness, host, server)


Nodes = tuple[HttpNode, HttpNode]


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    """Nodes a and b, which do not know each other."""
    (tmp_path / "in.csv").touch()
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(run_node(tmp_path, "a"))
        yield first, await stack.enter_async_context(run_node(tmp_path, "b"))


def make_dead_url() -> str:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{free.getsockname()[1]}"


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "RETRY_DELAY", 0.01)


@pytest.mark.costly
async def test_the_client_continues_with_another_node(nodes: Nodes) -> None:
    node, _ = nodes
    async with AsyncClient([make_dead_url(), node.url.removeprefix("http://")]) as client:
        assert (await client.get_cluster()).node == "a"
        assert client.url == node.url
        assert client.answered_by == "a"


@pytest.mark.costly
async def test_a_submit_goes_to_a_node_that_is_not_overloaded(nodes: Nodes) -> None:
    overloaded, other = nodes
    overloaded.host.health.throttle.cause = "node a is overloaded"
    overloaded.host.health.throttle.charge_tasks(100_000)
    waits: list[ProblemError] = []
    async with AsyncClient([overloaded.url, other.url]) as client:
        client.on_overload = waits.append
        await client.submit_task(VALID_TASK)
        assert (client.answered_by, waits) == ("b", [])


@pytest.mark.parametrize("url", ["http://[::1", "localhost:99999", "localhost:http"])
@pytest.mark.parametrize("token", [None, "t"])
def test_a_malformed_url_is_invalid_input(url: str, token: str | None) -> None:
    with pytest.raises(InvalidInput, match="URL"):
        AsyncClient(url, token)


async def start_canned_server(reply: bytes) -> asyncio.Server:
    async def reply_at_once(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(reply)
        await writer.drain()
        writer.close()

    return await asyncio.start_server(reply_at_once, "127.0.0.1", 0)


async def test_a_mesh_port_is_not_taken_for_a_stopped_node() -> None:
    """ZMTP's greeting is no HTTP: it was a traceback."""
    async with await start_canned_server(b"\xff" + bytes(8) + b"\x7f\x03\x01CURVE") as mesh:
        url = f"http://127.0.0.1:{mesh.sockets[0].getsockname()[1]}"
        async with AsyncClient([url]) as client:
            with pytest.raises(Unreachable, match="does not speak HTTP; use the node's HTTP port"):
                await client.get_cluster()


async def test_another_service_is_named_with_its_port() -> None:
    async with await start_canned_server(b"HTTP/1.0 404 Nothing\r\n\r\n") as other:
        url = f"http://127.0.0.1:{other.sockets[0].getsockname()[1]}"
        async with AsyncClient([url]) as client:
            with pytest.raises(ProblemError, match=f"{url} answered 404 Nothing, but is not a collect-node"):
                await client.get_cluster()


async def test_the_error_names_the_nodes_that_were_asked() -> None:
    url = make_dead_url()
    async with AsyncClient([url]) as client:
        with pytest.raises(Unreachable, match=url) as caught:
            await client.get_cluster()
        assert caught.value.urls == [url]


def make_member_at(name: str, http: str) -> Member:
    """A member whose API has this address."""
    base = make_member(name)
    return msgspec.structs.replace(base, meta=msgspec.structs.replace(base.meta, http=http))


@pytest.mark.costly
async def test_the_client_continues_with_a_node_that_it_learned_of(nodes: Nodes) -> None:
    first, second = nodes
    same = second.url.removeprefix("http://")
    first.harness.set_members(
        make_member("a"), make_member_at("b", second.url), make_member_at("c", same), make_member_at("d", "0.0.0.0:1")
    )
    async with AsyncClient([first.url]) as client:
        await client.get_cluster()
        assert client.urls == [first.url, second.url]
        await first.stop()
        assert (await client.get_cluster()).node == "b"


@pytest.mark.costly
async def test_only_a_temporary_refusal_is_retried_on_another_node(nodes: Nodes) -> None:
    first, second = nodes
    first.intake.refusal = build_refusal(503, "not-ready", "starting")
    async with AsyncClient([first.url, second.url]) as client:
        task = parse_task_id((await client.submit_task(VALID_TASK)).id)
        assert task is not None
        assert task.submission in second.harness.core.replicator.ensure_ledger(task.slot).submissions
    second.intake.refusal = build_refusal(422, "invalid", "no")
    async with AsyncClient([second.url, first.url]) as client:
        with pytest.raises(ProblemError, match="no"):
            await client.submit_task(VALID_TASK)


@pytest.mark.costly
@pytest.mark.parametrize("status", [503, 507])
async def test_a_change_waits_until_one_of_several_nodes_is_back(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    node, compute_retry_delay = nodes[0], connection.compute_retry_delay
    node.intake.refusal = build_refusal(status, "not-now", "not now")

    def recover(rounds: int, left: float) -> float | None:
        if rounds > connection.MIN_ROUNDS:
            node.intake.refusal = None
        return compute_retry_delay(rounds, left)

    monkeypatch.setattr(connection, "compute_retry_delay", recover)
    async with AsyncClient([make_dead_url(), node.url]) as client:
        assert (await client.submit_task(VALID_TASK)).id
    async with AsyncClient([make_dead_url(), make_dead_url()], timeout=0.1) as client:
        with pytest.raises(Unreachable):
            await client.submit_task(VALID_TASK)


async def test_all_attempts_use_the_same_idempotency_key() -> None:
    seen: list[str] = []

    async def drop(request: web.Request) -> web.Response:
        await request.read()
        seen.append(request.headers["Idempotency-Key"])
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    app = web.Application()
    app.router.add_post("/v1/tasks", drop)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    async with AsyncClient([f"http://127.0.0.1:{runner.addresses[0][1]}"]) as client:
        with pytest.raises(Unreachable):
            await client.submit_task(VALID_TASK)
    assert len(seen) >= connection.MIN_ROUNDS
    assert len(set(seen)) == 1
    await runner.cleanup()


async def test_a_node_that_hangs_is_given_up(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "MIN_ROUNDS", 500)  # on a busy host, the other node is often too late as well
    with socket.create_server(("127.0.0.1", 0)) as hung:  # connects, and never answers
        url = f"http://127.0.0.1:{hung.getsockname()[1]}"
        async with AsyncClient([url, nodes[0].url], timeout=0.2) as client:
            assert (await client.get_cluster()).node == "a"


@pytest.mark.costly
async def test_not_found_is_no_answer_while_another_node_may_have_made_the_change(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def drop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.close()

    monkeypatch.setattr(connection, "TIMEOUT", 0.2)  # how long a change is retried, not how long a node may take
    holder, stranger = nodes
    async with AsyncClient([holder.url]) as client:
        task = (await client.submit_task({**VALID_TASK, "schedule": "every 1d"})).id
    async with AsyncClient([make_dead_url(), stranger.url, holder.url]) as client:
        with pytest.raises(ProblemError, match="there is no task"):
            await client.control_task(task, "cancel")
    async with await asyncio.start_server(drop, "127.0.0.1") as server:
        silent = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with AsyncClient([silent, stranger.url]) as client:
            with pytest.raises(Unreachable, match=r"may have been carried out.*there is no task") as raised:
                await client.control_task(task, "cancel")
            assert raised.value.urls == [silent]
        async with AsyncClient([silent, stranger.url, holder.url]) as client:
            await client.control_task(task, "cancel")
            assert (await client.get_task(task)).state == "cancelled"


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
@pytest.mark.parametrize("status", [401, 404, 412, 429, 503])
async def test_a_node_that_dies_during_a_request_may_have_made_the_change(method: str, status: int) -> None:
    async def die(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        dying.close()
        writer.close()

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, body=msgspec.json.encode(build_refusal(status, "stopping", "no").problem))

    async with await asyncio.start_server(die, "127.0.0.1") as dying, RawTestServer(answer) as other:
        urls = [f"127.0.0.1:{dying.sockets[0].getsockname()[1]}", str(other.make_url(""))]
        async with AsyncClient(urls) as client:
            client._retry_period = 0
            with pytest.raises((Unreachable, ProblemError), match="may have been carried out"):
                await client.request(method, "/v1/tasks/one", dict)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("answers", "status"),
    [
        ([(503, "stopping")], 404),
        ([(503, "no-api")], 404),
        ([(503, "no-answer")], 503),
        ([(503, "no-answer"), (507, "disk-full")], 507),
        ([(503, "no-answer"), (404, "not-found")], 404),
    ],
)
async def test_a_refusal_does_not_change_whether_a_request_is_in_doubt(
    nodes: Nodes, answers: list[tuple[int, str]], status: int
) -> None:
    later = iter(answers)

    async def answer(_: web.BaseRequest) -> web.Response:
        problem = build_refusal(*next(later, answers[-1]), "no").problem
        return web.Response(status=problem.status, body=msgspec.json.encode(problem))

    async with RawTestServer(answer) as first, AsyncClient([str(first.make_url("")), nodes[0].url]) as client:
        client._retry_period = 0
        with pytest.raises(ProblemError) as raised:
            await client.control_task("missing", "cancel")
    assert raised.value.problem.status == status


async def test_an_answer_of_another_service_is_an_error() -> None:
    async def page(_: web.Request) -> web.Response:
        return web.Response(text="<html>")

    app = web.Application()
    app.router.add_get("/v1/cluster", page)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    async with AsyncClient([f"http://127.0.0.1:{runner.addresses[0][1]}"]) as client:
        with pytest.raises(ProblemError, match="does not come from a collect-node"):
            await client.get_cluster()
        with pytest.raises(ProblemError, match="404"):
            await client.list_plugins()
    await runner.cleanup()


@pytest.mark.costly
async def test_events_continue_through_another_node(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "STREAM_TIMEOUT", NEVER)
    first, second = nodes
    kinds: list[str] = []
    async with AsyncClient([first.url, second.url]) as client:

        async def follow() -> None:
            async for event in client.stream_events():
                kinds.append(event.kind)
                if event.kind == "after":
                    return

        following = asyncio.create_task(follow())
        async with asyncio.timeout(HANG_TIMEOUT):
            while "before" not in kinds:
                first.host.events.publish("before", {"task": "a"})
                await asyncio.sleep(0.01)
            await first.stop()
            while not following.done():
                second.host.events.publish("after", {"task": "a"})
                await asyncio.sleep(0.01)
        await following
    assert kinds[kinds.count("before") :] == ["reset", "after"]


async def test_events_end_when_no_node_is_left(nodes: Nodes) -> None:
    async with AsyncClient([nodes[0].url]) as client:
        await nodes[0].stop()
        with pytest.raises(Unreachable):
            await anext(aiter(client.stream_events()))


def test_a_client_needs_a_node() -> None:
    with pytest.raises(ValueError, match="at least one node"):
        AsyncClient([])

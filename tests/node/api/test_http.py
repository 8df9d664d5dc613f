"""What holds for every request: access, problems for every failure, probes, events, the description."""

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession, ClientTimeout, web
from yarl import URL

from collect_node import AsyncClient, ProblemError
from collect_node.schema.sites import DELIVERY_PATH, SYNC_PATH
from collect_node.schema.tasks import Problem, Task
from node.api.openapi import build_openapi
from node.api.response import respond_stream
from node.base.data_directory import DataDirectory
from node.base.problems import build_refusal
from node.config.config import ConfigError, load_config
from tests.node.api.conftest import ROUTES, make_route, serve_routes
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

VALID_TASK: dict[str, Any] = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}


async def read_problem(response: Any, node: str) -> Problem:
    assert response.content_type == "application/problem+json"
    problem = msgspec.json.decode(await response.read(), type=Problem)
    assert problem.status == response.status
    assert problem.request_id == response.headers["X-Request-Id"]
    assert response.headers["X-Collect-Node"] == node
    return problem


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/page/nothing.js", 404),
        ("GET", "/v2/tasks", 404),
        ("GET", "/v1/tasks/x/nothing", 404),
        ("PUT", "/v1/tasks", 405),
        ("POST", "/v1/cluster", 405),
        ("DELETE", "/healthz", 405),
        ("GET", "/v1/cluster?x=1", 400),
    ],
)
async def test_an_unknown_path_method_or_parameter_returns_a_problem(
    node: RunningNode, http: ClientSession, method: str, path: str, status: int
) -> None:
    async with http.request(method, path, headers={"Content-Type": "application/json"}) as response:
        assert response.status == status
        await read_problem(response, node.app.me)
        assert ("Allow" in response.headers) == (status == 405)


async def test_an_invalid_or_oversized_json_body_is_refused(node: RunningNode, http: ClientSession) -> None:
    json = {"Content-Type": "application/json"}
    for body in (b"{", b'"\xff"', b"[" * 100_000):
        async with http.post("/v1/tasks", data=body, headers=json) as response:
            assert response.status == 400
            await read_problem(response, node.app.me)
    async with http.post("/v1/tasks", data=io.BytesIO(b" " * 2_000_000), headers=json) as response:
        assert response.status == 413
        assert "1048576" in (await read_problem(response, node.app.me)).detail


async def test_an_internal_error_reveals_no_details(caplog: pytest.LogCaptureFixture) -> None:
    async def broken(_: Any) -> Any:
        raise RuntimeError("canary")

    async with serve_routes(make_route("GET", "/broken", broken)) as url, ClientSession(url) as http:
        response = await http.get("/broken")
        assert response.status == 500
        details = await read_problem(response, "a1")
    assert "canary" not in msgspec.json.encode(details).decode()
    assert details.request_id in caplog.text


async def test_a_client_that_disconnects_from_a_stream_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    ended = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        while True:
            yield b"x" * 65536
            await asyncio.sleep(0)

    async def endless(request: web.Request) -> web.StreamResponse:
        try:
            return await respond_stream(request, chunks(), "text/plain")
        finally:
            ended.set()

    async with serve_routes(make_route("GET", "/endless", endless)) as url:
        async with ClientSession(url) as http:
            response = await http.get("/endless")
            assert await response.content.read(9) == b"x" * 9
            response.close()
        async with asyncio.timeout(HANG_TIMEOUT):
            await ended.wait()
    assert "broke off" not in caplog.text


async def test_a_truncated_request_body_logs_no_error(
    node: RunningNode, client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    for path, media in (("/v1/tasks", "application/json"), ("/v1/tasks/bulk", "application/x-ndjson")):
        _, writer = await asyncio.open_connection("127.0.0.1", URL(node.url).port)
        head = f"POST {path} HTTP/1.1\r\n{node.raw_headers}Content-Type: {media}\r\n"
        writer.write(head.encode() + b"Content-Length: 900\r\n\r\n{")
        await writer.drain()
        writer.close()
        await writer.wait_closed()
    await client.get_cluster()
    assert "failed" not in caplog.text


@pytest.mark.costly
async def test_head_and_options_requests_are_answered(http: ClientSession, partial: Task) -> None:
    task = partial.id
    for path in (
        "/v1/cluster",
        "/v1/events",
        f"/v1/tasks/{task}",
        f"/v1/tasks/{task}/export",
        f"/v1/tasks/{task}/dead-letters",
    ):
        async with http.head(path, headers={"Accept": "application/x-ndjson"}) as response:
            assert response.status == 200
            assert not await response.read()
    async with http.options("/v1/tasks") as response:
        assert response.status == 204
        assert response.headers["Allow"] == "GET, HEAD, POST"
        assert not any(name.startswith("Access-Control") for name in response.headers)


@pytest.mark.costly
async def test_every_operation_that_is_not_open_needs_the_token(node: RunningNode) -> None:
    """Also on loopback: each user of the host can connect there."""
    async with ClientSession(node.url) as http:
        for route in ROUTES:
            path = route.path.split(":{")[0].replace("{action:", "").replace("}", "").replace("{", "")
            async with http.request(route.method, path) as response:
                needs_site_credential = route.path in (SYNC_PATH, DELIVERY_PATH)
                if response.status == 401 and needs_site_credential:
                    assert (await response.json())["type"].endswith(":site-unknown")
                else:
                    assert (response.status == 401) != route.open
        token = node.headers["Authorization"].removeprefix("Bearer ")
        for wrong in (token, f"Basic {token}", "Bearer", f"Bearer {token}2", "Bearer \xff"):
            async with http.get("/v1/cluster", headers={"Authorization": wrong}) as response:
                assert response.status == 401
                assert response.headers["WWW-Authenticate"] == "Bearer"
                assert token not in await response.text()
        async with http.get("/v1/cluster", headers={"Authorization": f"bearer {token}"}) as response:
            assert response.status == 200


@pytest.mark.costly
async def test_a_token_of_the_operator_replaces_the_one_of_the_mesh(tmp_path: Path) -> None:
    given = tmp_path / "token"
    given.write_text("canary-of-the-operator")
    with closing(RunningNode(tmp_path, settings={"http.token_file": str(given)})) as node:
        assert not (tmp_path / ".first" / "api.token").exists()
        async with (
            AsyncClient([node.url]) as by_lookup,
            AsyncClient([node.url], "canary-of-the-operator") as by_argument,
        ):
            assert (await by_lookup.submit_task(VALID_TASK)).id
            assert (await by_argument.submit_task(VALID_TASK)).id
        given.write_text("another-of-the-operator")
        async with AsyncClient([node.url], "another-of-the-operator") as client:
            await wait_until_accepted(client)


async def wait_until_accepted(client: AsyncClient) -> None:
    async with asyncio.timeout(HANG_TIMEOUT):
        while True:
            with suppress(ProblemError):
                await client.get_cluster()
                return
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("bind", ["127.0.0.1:8700", "localhost:1", "[::1]:8700", "127.9.9.9:1"])
def test_loopback_needs_no_encryption(bind: str, tmp_path: Path) -> None:
    load_config(None, {}, {"http.bind": bind}, cwd=tmp_path)


@pytest.mark.parametrize("bind", ["0.0.0.0:8700", "[::]:8700", "192.168.1.2:8700", "example.org:80"])
def test_a_non_loopback_address_needs_tls(bind: str, tmp_path: Path) -> None:
    flags = {"http.bind": bind}
    with pytest.raises(ConfigError, match=r"http\.tls_cert"):
        load_config(None, {}, flags, cwd=tmp_path)
    (tmp_path / "pem").touch()
    load_config(None, {"COLLECT_HTTP__TLS_CERT": "pem", "COLLECT_HTTP__TLS_KEY": "pem"}, flags, cwd=tmp_path)
    load_config(None, {"COLLECT_HTTP__INSECURE": "true"}, flags, cwd=tmp_path)


async def test_healthz_and_readyz_answer_200(http: ClientSession) -> None:
    async with http.get("/healthz", headers={"Host": "10.1.2.3"}) as response:
        assert response.status == 200
    async with http.get("/readyz") as response:
        assert (response.status, await response.json()) == (200, {"status": "ready"})
        assert response.headers["Server"] == "collect-node"


async def test_a_node_without_room_on_its_disk_takes_no_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free, head = DataDirectory.measure_free_bytes, {"Content-Type": "application/x-ndjson"}
    monkeypatch.setattr(
        DataDirectory, "measure_free_bytes", lambda data: 0 if tmp_path in data.path.parents else free(data)
    )
    with closing(RunningNode(tmp_path)) as node:
        async with ClientSession(node.url, headers=node.headers) as http, AsyncClient([node.url]) as client:
            async with http.get("/readyz") as response:
                assert response.status == 503
                assert f"only 0 MiB are free below {tmp_path}" in (await response.json())["reasons"][-1]
            async with ClientSession(node.url) as stranger, stranger.get("/readyz") as response:
                assert (response.status, await response.json()) == (503, {"status": "not ready"})
            with pytest.raises(ProblemError, match="takes nothing new: only 0 MiB are free") as caught:
                await client.submit_task(VALID_TASK)
            assert (caught.value.problem.status, caught.value.retry_after) == (507, 5)
            lines = msgspec.json.encode(VALID_TASK) + b"\n" + msgspec.json.encode(VALID_TASK)
            async with http.post("/v1/tasks/bulk", data=lines, headers=head) as response:
                assert (response.status, response.headers["Retry-After"]) == (507, "5")


@pytest.mark.costly
async def test_the_client_lists_and_controls_the_nodes_of_a_mesh(tmp_path: Path) -> None:
    with (
        closing(RunningNode(tmp_path, "first")) as first,
        closing(RunningNode(tmp_path, "second", join=first.token)) as second,
    ):
        first.run(wait_until_ready(first.app, second.app))
        async with AsyncClient([first.url]) as client:
            cluster = await client.get_cluster()
            assert cluster.node == first.app.me
            assert [node.load["refused"] for node in cluster.nodes] == [0, 0], "there were no strangers"
            assert (await client.control_node("second", "pause")).paused
            assert not (await client.control_node("second", "resume")).paused
            assert (await client.drain_node("second")).drain is not None
            assert (await client.drain_node("second", cancel=True)).drain is None
            second.close()
            first.run(wait_until(lambda: second.app.me not in first.app.core.ownership.get_live_nodes(), "it is gone"))
            forgotten = await client.forget_node(second.app.me)
            assert (forgotten.id, forgotten.state) == (second.app.me, "left")
            kinds = {(plugin["kind"], plugin["name"]) for plugin in await client.list_plugins()}
            assert ("source", "csv") in kinds
            assert (await client.get_node_health()).status == "ok"


async def receive_events(client: AsyncClient, count: int, **arguments: Any) -> list[tuple[str, str, dict[str, Any]]]:
    events = []
    async with asyncio.timeout(HANG_TIMEOUT):
        stream = client.stream_events(**arguments)
        async for event in stream:
            events.append((event.id, event.kind, event.data))
            if len(events) == count:
                break
        await stream.aclose()  # type: ignore[attr-defined]
    return events


async def test_an_event_stream_resumes_after_the_last_event_id(client: AsyncClient) -> None:
    await wait_for_task(client, (await client.submit_task(VALID_TASK)).id)  # or tasks pile up while a worker starts
    listening = asyncio.create_task(receive_events(client, 2))
    while not listening.done():
        await client.submit_task(VALID_TASK)
    first, second = await listening
    assert (first[1], first[2]["state"]) == ("task", "succeeded")
    missed = await receive_events(client, 1, after=first[0])
    assert missed == [second]
    last = (await client.submit_task(VALID_TASK)).id
    assert [event[2]["task"] for event in await receive_events(client, 1, after=first[0], task=last)] == [last]


@pytest.mark.parametrize(
    ("query", "mesh"), [("", False), ("?scope=node", False), ("?scope=cluster", True), ("?task=", True)]
)
async def test_the_query_selects_node_or_cluster_events(
    node: RunningNode, client: AsyncClient, http: ClientSession, query: str, mesh: bool
) -> None:
    again = {**VALID_TASK, "name": "whose-events"}
    task = (await wait_for_task(client, (await client.submit_task(again)).id)).id
    full_query = query + task if query.endswith("=") else query
    async with http.get(f"/v1/events{full_query}") as response:
        await response.content.readuntil(b"\n\n")
        await client.submit_task(again)
        at = (await response.content.readuntil(b"\n\n")).split()[1].decode()
    other = "" if mesh else "?scope=cluster"
    async with http.get(f"/v1/events{other}", headers={"Last-Event-ID": at}) as response:
        assert b"event: reset" in await response.content.readuntil(b"\n\n"), "they are numbered apart"
    async with http.get("/v1/events?scope=all") as response:
        details = await read_problem(response, node.app.me)
        assert (details.status, details.errors[0].allowed) == (400, ["node", "cluster"])


@pytest.mark.parametrize("after", ["other.7", "7", "x.y", ".", "other.-1"])
async def test_an_event_id_of_another_start_resets(client: AsyncClient, after: str) -> None:
    [(_, kind, _)] = await receive_events(client, 1, after=after)
    assert kind == "reset"


async def test_an_idle_event_stream_sends_heartbeats(http: ClientSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.events.HEARTBEAT_INTERVAL", 0.01)
    async with http.get("/v1/events?scope=node&task=none", timeout=ClientTimeout(total=10)) as response:
        assert response.content_type == "text/event-stream"
        assert await response.content.readuntil(b"\n\n") == b": heartbeat\n\n"
        assert await response.content.readuntil(b"\n\n") == b": heartbeat\n\n"


@pytest.mark.costly
async def test_open_requests_do_not_delay_the_shutdown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The parts that answer a request had ended before it, and the node waited for an answer in vain."""
    monkeypatch.setattr("node.api.server.SHUTDOWN_TIMEOUT", NEVER)
    monkeypatch.setattr("node.api.server.IDLE_TIMEOUT", NEVER)
    node = RunningNode(tmp_path)
    node.run(wait_until_ready(node.app))

    reader, writer = await asyncio.open_connection("127.0.0.1", URL(node.url).port)

    async def ask() -> None:
        writer.write(f"GET /v1/locks/x HTTP/1.1\r\n{node.raw_headers}\r\n".encode())
        await reader.readuntil(b"}")

    async def ask_again() -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                await ask()

    async with ClientSession(node.url, headers=node.headers) as http, http.get("/v1/events") as response:
        await response.content.readuntil(b"\n\n")
        await ask()
        asking = asyncio.create_task(ask_again())
        async with asyncio.timeout(HANG_TIMEOUT / 2):  # `close` stops waiting after the whole limit
            await asyncio.to_thread(node.close)
        assert b'"state":"left"' in await response.content.read(), "it ends with what happened last"
        await asking
    writer.close()


@pytest.mark.slow
async def test_the_openapi_document_is_valid_and_complete(node: RunningNode, client: AsyncClient) -> None:
    from openapi_spec_validator import validate  # slow to import, and every test process collects this module

    document = await client.get_openapi()
    validate(document)
    assert document["info"]["version"] == node.app.version
    described = {(method.upper(), path) for path, operations in document["paths"].items() for method in operations}
    assert described >= {
        ("POST", "/v1/tasks"),
        ("POST", "/v1/tasks/bulk"),
        ("POST", "/v1/tasks:pause"),
        ("POST", "/v1/tasks/{id}/retry"),
        ("GET", "/v1/tasks/{id}/dead-letters"),
        ("GET", "/v1/events"),
        ("GET", "/openapi.json"),
    }
    assert len(described) == len(ROUTES)
    names = [operation["operationId"] for path in document["paths"].values() for operation in path.values()]
    assert len(names) == len(set(names))


def test_the_openapi_document_has_the_task_schema() -> None:
    document = build_openapi(ROUTES, "1")
    task = document["components"]["schemas"]["NewTask"]
    assert task["additionalProperties"] is False
    assert task["if"] == {"required": ["steps"]}
    assert task["else"] == {"anyOf": [{"required": ["source", "sink"]}]}
    assert "task:none" not in str(document)


async def test_a_refusal_has_a_retry_after_header() -> None:
    async def full(_: Any) -> Any:
        refusal = build_refusal(507, "disk", "the disk is full")
        refusal.retry_after = 1.2
        raise refusal

    async with serve_routes(make_route("GET", "/full", full)) as url, AsyncClient([url]) as client:
        with pytest.raises(ProblemError, match="disk is full") as caught:
            await client.request("GET", "/full", str)
    assert caught.value.retry_after == 2

"""Sends requests to any node that answers.

The client knows the nodes that it was given and those that /v1/cluster lists. If a node does not answer, or
reports that it cannot serve the request now, the client asks the next one. A change carries the same
Idempotency-Key in every attempt, so it happens only once. A client that knows several nodes repeats a change until
its timeout, so that the change outlasts a restart of all of them.
"""

import asyncio
import errno
import io
import itertools
import ssl
import time
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypedDict, TypeVar, Unpack
from urllib.parse import urlencode, urlsplit

import aiohttp
import msgspec
from yarl import URL

from collect_node.client import tokens
from collect_node.client.sse import read_frames
from collect_node.schema.cluster import Cluster, Event, Node
from collect_node.schema.tasks import Problem
from node.address import is_loopback

T = TypeVar("T")
Filter = Mapping[str, str | int | Sequence[str] | None]
"""Query parameters. None is left out; a sequence is joined with commas."""

CONNECT_TIMEOUT = 3.0
"""Seconds to connect. A host that is switched off does not answer at all."""
TIMEOUT = 20.0
"""Seconds for a whole answer. A submit may wait for a second disk, and a list for every node."""
SILENCE = 40.0
"""Seconds without an event or heartbeat after which a stream counts as broken. Heartbeats come every 15 s."""
LONG_SILENCE = 130.0
"""Seconds without a line in a long answer. A node that does not answer another node is reported after 60 s."""
ROUNDS = 3
"""How often all known nodes are tried, at least, before a request fails."""
PAUSE = 0.2
"""Seconds between two rounds; doubles after each round, up to three times."""
NEXT_NODE = frozenset({502, 503, 504, 507})
"""Status codes after which another node may succeed."""
FULL = 507
"""The disk is full. Waiting does not help, but another node may have space."""
CONNECTION_ERRORS = (
    aiohttp.ClientConnectionError,
    aiohttp.ClientPayloadError,
    aiohttp.ClientResponseError,
    TimeoutError,
)
"""Errors which mean that a node does not answer, or stopped answering."""
NOT_SENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
"""The connection errors after which the node cannot have seen the request."""
NOT_BEGUN = (":stopping", ":busy", ":no-api")
"""The problem types that mean the node refused the request before acting on it."""
NDJSON = "application/x-ndjson"


class ProblemError(Exception):
    """The mesh refused the request. `problem` says why; `retry_after`: seconds until a retry makes sense."""

    def __init__(self, problem: Problem, *, retry_after: float | None = None) -> None:
        super().__init__(problem.detail)
        self.problem = problem
        self.retry_after = retry_after


class Unreachable(Exception):
    """No known node answered. `urls`: the nodes tried. The message contains the last reason."""

    def __init__(self, urls: Sequence[str], reason: str) -> None:
        super().__init__(f"no node answers at {', '.join(urls)}: {reason}")
        self.urls = list(urls)


class Parts(TypedDict, total=False):
    """Optional parts of a request. `key`: its Idempotency-Key; a change without one gets a new one."""

    query: Filter
    body: bytes
    media: str
    key: str | None
    if_match: int | None


class Connection:
    """Sends each request to the first known node that answers.

    `token`: not needed for a node that the same user runs on this host.
    """

    def __init__(
        self,
        urls: Sequence[str],
        token: str | None = None,
        *,
        timeout: float = TIMEOUT,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        if not urls:
            raise ValueError("the client needs the URL of at least one node")
        self._urls = [(url if "://" in url else f"http://{url}").rstrip("/") for url in urls]
        self._token = token
        self._found_at = () if token else tuple(self._urls)
        """Where to look for the token. It changes with the key of the mesh."""
        self._timeout = aiohttp.ClientTimeout(total=timeout, sock_connect=min(CONNECT_TIMEOUT, timeout))
        self._patience = min(timeout, TIMEOUT)
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None
        self.answered_by: str | None = None
        """The id of the node that answered last."""

    @property
    def _headers(self) -> dict[str, str]:
        self._token = _local_token(self._found_at) or self._token
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    @property
    def urls(self) -> list[str]:
        """The known nodes, in the order in which they are asked."""
        return list(self._urls)

    @property
    def url(self) -> str:
        """The node that answered last. It is asked first."""
        return self._urls[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    def _note(self, cluster: Cluster) -> None:
        """Add the live nodes of this answer to the end of the list."""
        near = urlsplit(self._urls[0])
        for node in cluster.nodes:
            url = _url_of(node, near.scheme, local=is_loopback(near.hostname or ""))
            if url and url not in self._urls:
                self._urls.append(url)

    async def request(self, method: str, path: str, shape: type[T], **parts: Unpack[Parts]) -> T:
        """The answer of the first node that gives one. Raises ProblemError or Unreachable."""
        headers = {**self._headers}
        if method != "GET":
            headers["Idempotency-Key"] = parts.get("key") or uuid.uuid4().hex
            headers["Content-Type"] = parts.get("media", "application/json")
        revision = parts.get("if_match")
        if revision is not None:
            headers["If-Match"] = f'"{revision}"'
        body = await self._ask(method, path + _query(parts.get("query", {})), headers, parts.get("body"))
        return decode_answer(body, shape)

    async def _ask(self, method: str, path: str, headers: dict[str, str], body: bytes | None) -> bytes:
        """A partitioned node may not know a new task. So its 404 for a change is final only if no other node can have
        made that change.
        """
        failure: ProblemError | None = None
        reason, unsure, missing = "", set[str](), dict[str, ProblemError]()
        end = time.monotonic() + (self._patience if method != "GET" and len(self._urls) > 1 else 0.0)
        for rounds in itertools.count(1):
            full = 0
            for url in self.urls:
                try:
                    answer = await self._send(method, url + path, headers, body)
                except CONNECTION_ERRORS as error:
                    reason = _reason(error)
                    if not isinstance(error, NOT_SENT):
                        unsure.add(url)
                except ProblemError as error:
                    if error.problem.status not in NEXT_NODE:
                        unsure.discard(url)
                        doubt = _doubt(method, unsure)
                        if error.problem.status == 404 and doubt:
                            missing[url] = error
                            continue
                        self._prefer(url)
                        raise _in_doubt(error, doubt) from None
                    if error.problem.status != FULL and not error.problem.type.endswith(NOT_BEGUN):
                        unsure.add(url)
                    failure = error
                    full += error.problem.status == FULL
                else:
                    self._prefer(url)
                    return answer
            if full == len(self._urls) or (pause := pause_after(rounds, end - time.monotonic())) is None:
                break
            await asyncio.sleep(pause)
        doubt = _doubt(method, unsure)
        raise _in_doubt(failure, doubt) if failure else self._unreachable(reason + doubt, missing)

    def _unreachable(self, reason: str, missing: Mapping[str, ProblemError]) -> Unreachable:
        """`missing`: the nodes that did answer, with a 404 that was not final."""
        silent = [url for url in self._urls if url not in missing]
        answers = "".join(f"; {url} answers: {error}" for url, error in missing.items())
        return Unreachable(silent or self._urls, reason + answers)

    async def _send(self, method: str, url: str, headers: dict[str, str], body: bytes | None) -> bytes:
        # A file is sent in pieces; large raw bytes would block the event loop.
        data = None if body is None else io.BytesIO(body)
        async with self._open().request(
            method,
            URL(url, encoded=True),
            headers=headers,
            data=data,
            timeout=self._timeout,
            allow_redirects=False,
            middlewares=(_send_once,) if method in ("PUT", "DELETE") else (),
        ) as response:
            content = await response.read()
            self.answered_by = response.headers.get("X-Collect-Node")
            if response.status >= 300:
                raise _problem(response, content)
            return content

    async def download(self, path: str, file: Path, *, query: Filter) -> None:
        """Write the answer to a file. If a node fails midway, start again with the next one."""
        reason = ""
        for url in self.urls:
            try:
                await self._download(URL(url + path + _query(query), encoded=True), file)
            except CONNECTION_ERRORS as error:
                reason = _reason(error)
            else:
                self._prefer(url)
                return
        raise Unreachable(self._urls, reason)

    async def _download(self, url: URL, file: Path) -> None:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT, sock_read=SILENCE)
        async with self._open().get(url, headers=self._headers, timeout=timeout) as response:
            if response.status != 200:
                raise _problem(response, await response.read())
            with file.open("wb") as target:
                async for chunk in response.content.iter_any():
                    target.write(chunk)

    async def lines(self, method: str, path: str, shape: type[T], *, query: Filter) -> AsyncIterator[T]:
        """Yield the lines of a long answer as they arrive. Once a node has begun, no other node is asked."""
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT, sock_read=LONG_SILENCE)
        headers = {**self._headers, "Content-Type": "application/json", "Accept": NDJSON}
        reason = ""
        for url in self.urls:
            begun = False
            try:
                async with self._open().request(
                    method, URL(url + path + _query(query), encoded=True), headers=headers, timeout=timeout
                ) as response:
                    if response.status != 200:
                        raise _problem(response, await response.read())
                    self._prefer(url)
                    begun = True
                    async for line in response.content:
                        yield decode_answer(line, shape)
                    return
            except CONNECTION_ERRORS as error:
                reason = _reason(error)
                if begun:
                    break
        raise Unreachable(self._urls, reason)

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or True)
            self._session = aiohttp.ClientSession(connector=connector)
        return self._session

    def _prefer(self, url: str) -> None:
        """Ask this node first from now on: those before it did not answer."""
        if self._urls[0] != url:
            self._urls.remove(url)
            self._urls.insert(0, url)

    def _demote(self, url: str) -> None:
        """Ask this node last from now on."""
        self._urls.remove(url)
        self._urls.append(url)

    async def events(self, *, task: str | None = None, after: str | None = None) -> AsyncIterator[Event]:
        """Yield the events of the mesh for ever, starting now or after the event `after`.

        If a node fails, the stream continues through another. Kind "reset" means that events may be missing:
        fetch the current state again. Raises ProblemError, and Unreachable when no node has answered for
        several rounds.
        """
        failures, broken = 0, False
        while True:
            url = self._urls[0]
            try:
                async for event in self._stream(url, task, after):
                    failures = 0
                    if broken and after is None:
                        yield Event(id="", kind="reset", data={"reason": "the stream was interrupted"})
                    broken = False
                    if event is not None:
                        after = event.id or after
                        yield event
                reason = "the node ended the stream"
            except CONNECTION_ERRORS as error:
                reason = _reason(error)
            except ProblemError as error:
                if error.problem.status not in NEXT_NODE:
                    raise
                reason = str(error)
            failures, broken = failures + 1, True
            self._demote(url)
            if failures >= ROUNDS * len(self._urls):
                raise Unreachable(self._urls, reason)
            await asyncio.sleep(PAUSE)

    async def _stream(self, url: str, task: str | None, after: str | None) -> AsyncIterator[Event | None]:
        headers = {**self._headers, "Accept": "text/event-stream"}
        if after is not None:
            headers["Last-Event-ID"] = after
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT, sock_read=SILENCE)
        address = URL(url + "/v1/events" + _query({"scope": "cluster", "task": task}), encoded=True)
        async with self._open().get(address, headers=headers, timeout=timeout) as response:
            if response.status != 200:
                raise _problem(response, await response.read())
            self.answered_by = response.headers.get("X-Collect-Node")
            async for frame in read_frames(response.content.iter_any()):
                yield (
                    None
                    if frame is None
                    else Event(id=frame.id, kind=frame.kind, data=decode_answer(frame.data, dict[str, Any]))
                )


def pause_after(rounds: int, left: float) -> float | None:
    """Seconds until all nodes are asked again, or None to give up. `left`: seconds that the request may still take."""
    pause = PAUSE * (1 << min(rounds - 1, 3))
    return pause if rounds < ROUNDS or pause < left else None


def _local_token(urls: Sequence[str]) -> str | None:
    """The token of the first of these nodes that this user runs here. None if a node is on another host."""
    if not all(is_loopback(urlsplit(url).hostname or "") for url in urls):
        return None
    return next(filter(None, map(tokens.find, urls)), None)


def decode_answer(body: bytes, shape: type[T]) -> T:
    """Decode the answer as `shape`. Raises ProblemError if the sender is not a node."""
    try:
        return msgspec.json.decode(body, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProblemError(
            _unexpected(200, f"the answer does not come from a collect-node: {error}; check the URL")
        ) from None


def _doubt(method: str, unsure: set[str]) -> str:
    """`unsure`: the nodes that may have got the request."""
    return "; the request may have been carried out" if unsure and method != "GET" else ""


def _in_doubt(failure: ProblemError, doubt: str) -> ProblemError:
    """Add the doubt to a refusal, unless the refusal already says that something has changed."""
    if not failure.problem.state_changed:
        failure.problem.detail += doubt
    return ProblemError(failure.problem, retry_after=failure.retry_after)


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """After these errors aiohttp would send the request again, and hide that the node may have got it."""
    try:
        return await send(request)
    except NOT_SENT:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(_reason(error)) from error


def _reason(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"{error}; set SSL_CERT_FILE to a PEM file with the certificates to trust"
    if isinstance(error, aiohttp.ClientResponseError):  # its own text quotes the bytes that came instead
        return "the port does not speak HTTP; use the node's HTTP port, not a mesh port"
    if isinstance(error, aiohttp.ClientConnectorError) and error.errno == errno.ECONNREFUSED:
        return "connection refused"
    return str(error) or type(error).__name__


def _problem(response: aiohttp.ClientResponse, content: bytes) -> ProblemError:
    try:
        problem = msgspec.json.decode(content, type=Problem)
    except (msgspec.DecodeError, UnicodeDecodeError):
        problem = _unexpected(
            response.status,
            f"{response.url.origin()} answered {response.status} {response.reason}, "
            "but is not a collect-node; check the URL",
        )
    after = response.headers.get("Retry-After", "")
    return ProblemError(problem, retry_after=float(after) if after.isdigit() else None)


def _unexpected(status: int, detail: str) -> Problem:
    return Problem(type="about:blank", title="Unexpected answer", status=status, detail=detail)


def _query(given: Filter) -> str:
    pairs = [(name, _text(value)) for name, value in given.items() if value is not None]
    return "?" + urlencode(pairs) if pairs else ""


def _text(value: str | int | Sequence[str]) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value) if isinstance(value, str | int) else ",".join(value)


def _url_of(node: Node, scheme: str, *, local: bool) -> str | None:
    """The URL of this node's API as seen from here, or None.

    `local`: the client uses loopback, so the node's loopback address is reachable.
    """
    address = node.addresses.get("http")
    if not address or node.state != "alive":
        return None
    url = address if "://" in address else f"{scheme}://{address}"
    host = urlsplit(url).hostname or ""
    if host in {"", "0.0.0.0", "::"} or (is_loopback(host) and not local):  # noqa: S104 -- not bound, refused
        return None
    return url.rstrip("/")

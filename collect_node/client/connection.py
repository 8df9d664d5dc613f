"""Sends a request to the first node that answers, and fails over to the next one.

aiohttp is imported by the first request, because importing it takes longer than the rest of `collect --help`.
"""

import asyncio
import errno
import io
import random
import ssl
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypedDict, TypeVar, Unpack
from urllib.parse import urlencode, urlsplit

import msgspec

from collect_node._plugin.hosts import is_loopback
from collect_node.client.contexts import normalize_url, resolve_target
from collect_node.client.errors import InvalidInput, ProblemError, Unconfirmed, Unreachable
from collect_node.client.sessions import LoopSessions
from collect_node.client.sse import read_frames
from collect_node.client.tokens import find_token
from collect_node.schema.cluster import Event, Node
from collect_node.schema.losses import UNCONFIRMED
from collect_node.schema.tasks import Problem

if TYPE_CHECKING:
    import aiohttp

T = TypeVar("T")
QueryValue = str | int | list[str] | None
Query = Mapping[str, QueryValue]
"""Query parameters. None, False and an empty list are left out. A list is joined with commas."""

CONNECT_TIMEOUT = 3.0
"""Seconds to connect. A host that is switched off does not answer at all."""
TIMEOUT = 20.0
"""Seconds for a whole response. A submit may wait for a second disk, and a list for every node."""
STREAM_TIMEOUT = 40.0
"""Seconds without data after which a download or an event stream counts as broken. Heartbeats come every 15 s."""
LINE_TIMEOUT = 130.0
"""Seconds to wait for the next line of a streamed response. A node reports a silent peer after 60 s."""
MIN_ROUNDS = 3
"""How often all known nodes are tried, at least, before a request fails."""
RETRY_DELAY = 0.2
"""Seconds between two rounds. It doubles after each round, up to three times."""
FAILOVER_STATUSES = frozenset({502, 503, 504, 507})
"""Status codes after which another node may succeed."""
DISK_FULL = 507
"""Waiting does not help after this status, but another node may have space."""
NOT_BEGUN = (":stopping", ":busy", ":no-api")
"""The problem types which mean that the node refused the request before acting on it."""
NO_PLUGIN_NODE = ":no-plugin-node"
"""The problem type of a request that the node could not forward. Its `state_changed` says whether one received it."""
OVERLOADED = ":overloaded"
"""The problem type with which an overloaded node refuses a request, before acting on it. Its status is 429."""
OVERLOAD_PATIENCE = 600.0
"""Seconds for which a request is repeated while the nodes are overloaded."""
TIMED_OUT = "connected, but the request timed out"
"""The reason that a node is given up although it is running."""
NDJSON = "application/x-ndjson"


class _NoResponse(Exception):
    """One node did not answer, or stopped answering. `sent` is true if it may have received the request."""

    def __init__(self, reason: str, *, sent: bool = True) -> None:
        super().__init__(reason)
        self.sent = sent


class _FailedAttempts:
    """What the nodes have answered to one request so far.

    `full_disks`: how many had no space in this round. `overload`: the refusal of an overloaded node in this round.
    """

    def __init__(self, method: str) -> None:
        self.full_disks = 0
        self.overload: ProblemError | None = None
        self._method = method
        self._last_refusal: ProblemError | None = None
        self._silence_reason = ""
        self._slow = set[str]()
        """The nodes whose last attempt has timed out."""
        self._unsure = set[str]()
        """The nodes that may have carried out the request."""
        self._not_found = dict[str, ProblemError]()

    def begin_round(self) -> None:
        self.full_disks = 0
        self.overload = None

    def add_silence(self, url: str, error: _NoResponse) -> None:
        """Note that a node has not answered."""
        self._silence_reason = str(error)
        if self._silence_reason == TIMED_OUT:
            self._slow.add(url)
        else:
            self._slow.discard(url)
        if error.sent:
            self._unsure.add(url)

    def add_refusal(self, url: str, error: ProblemError) -> bool:
        """Note that a node has refused the request. Returns whether that is final, so that no other node is asked."""
        if error.problem.type.endswith(OVERLOADED):
            self._last_refusal = error
            self.overload = error
            return False

        status = error.problem.status
        if status in FAILOVER_STATUSES:
            self._last_refusal = error
            if status == DISK_FULL:
                self.full_disks += 1
            elif _may_have_acted(error.problem):
                self._unsure.add(url)
            return False

        # A partitioned node may not know a new task. So its 404 for a change is final only if no other node can have
        # made that change.
        self._unsure.discard(url)
        if status == 404 and self.describe_doubt():
            self._not_found[url] = error
            return False
        return True

    def describe_doubt(self) -> str:
        """Return the end of an error message if a node may have made the change; otherwise ""."""
        return "; the request may have been carried out" if self._unsure and self._method != "GET" else ""

    def build_error(self, urls: list[str]) -> ProblemError | Unreachable:
        """Build the error for a request that none of these nodes has served."""
        doubt = self.describe_doubt()
        if self._last_refusal is not None:
            return _add_doubt(self._last_refusal, doubt)
        answers = "".join(f"; {url} answers: {error}" for url, error in self._not_found.items())
        silent = [url for url in urls if url not in self._not_found]
        reason = TIMED_OUT if self._slow else self._silence_reason
        return Unreachable(silent or urls, reason + doubt + answers, timed_out=bool(self._slow))


class RequestOptions(TypedDict, total=False):
    """The optional parts of a request.

    Attributes:
        query: The query parameters.
        json: A value to send as the JSON body.
        body: A body that is already encoded, in place of `json`.
        media: The content type of `body`. The default is JSON.
        key: The Idempotency-Key. A request that changes something gets a random one by default.
        if_match: The revision for the header If-Match.
        timeout: Seconds to wait for the response of one node, in place of the client's timeout.

    """

    query: Query
    json: Any
    body: bytes
    media: str
    key: str | None
    if_match: int | None
    timeout: float


class Connection:
    """Sends requests to a mesh, with failover between its nodes. `AsyncClient` describes the arguments and rules."""

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        token_file: Path | None = None,
        context: str | None = None,
        timeout: float = TIMEOUT,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        if urls is not None and not urls:
            raise InvalidInput("the client needs the URL of at least one node")
        if isinstance(urls, str):
            urls = [urls]

        # What the caller has left out comes from the environment or from a context.
        self._token_source = None if token is not None else (tuple(urls or ()), token_file, context)
        """The arguments of `resolve_target`, unless the caller gave the token itself."""
        if urls is None or token is None:
            target = resolve_target(urls or (), token_file, context)
            urls = target.urls
            if token is None:
                token = target.token
        self._urls = [normalize_url(url) for url in urls]
        self._token = token and token.strip()  # a token that was read from a file ends with a newline
        self._token_urls = () if token else tuple(self._urls)
        """The local nodes whose token is read for each request, because it changes with the key of the mesh."""

        self._timeout = timeout
        self._retry_period = min(timeout, TIMEOUT)
        self._tls = tls
        self._sessions = LoopSessions(tls)
        self.answered_by: str | None = None
        """The id of the node that answered last."""
        self.staleness: int | None = None
        """Seconds for which changes on other nodes may be missing from the last answer. None if that is unknown."""
        self.on_overload: Callable[[ProblemError], None] | None = None
        """Called with the refusal each time that a request begins to wait for overloaded nodes."""

    @property
    def _headers(self) -> dict[str, str]:
        self._token = _find_local_token(self._token_urls) or self._token
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    @property
    def urls(self) -> list[str]:
        """The URLs of the known nodes, in the order in which they are tried."""
        return list(self._urls)

    @property
    def url(self) -> str:
        """The URL of the node that answered last. The next request tries it first."""
        return self._urls[0]

    def __copy__(self) -> Self:
        """Return a client with the same settings and known nodes, but with connections of its own."""
        twin = object.__new__(type(self))
        vars(twin).update(vars(self), _urls=self.urls, _sessions=LoopSessions(self._tls))
        return twin

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the HTTP connections of the running event loop. A later request opens new ones."""
        await self._sessions.close_session()

    async def request(self, method: str, path: str, shape: type[T], **options: Unpack[RequestOptions]) -> T:
        """Send any request that `/openapi.json` describes, as in `request("GET", "/v1/cluster", dict)`.

        Args:
            method: The HTTP method.
            path: The path, percent-encoded.
            shape: The type into which the JSON response is decoded, such as `dict` or a struct of
                `collect_node.schema`.
            **options: `query` is a dict of query parameters. `json` is a value to send as the body. Alternatively,
                `body` has encoded bytes, and `media` their content type. `key` is the idempotency key, which is random
                by default. `if_match` is the expected revision. `timeout` is the seconds to wait for one node.

        Returns:
            The decoded response.

        """
        headers = self._headers
        if method != "GET":
            headers["Idempotency-Key"] = options.get("key") or uuid.uuid4().hex
            headers["Content-Type"] = options.get("media", "application/json")
        if (revision := options.get("if_match")) is not None:
            headers["If-Match"] = f'"{revision}"'
        body = msgspec.json.encode(options["json"]) if "json" in options else options.get("body")
        path += _format_query(options.get("query", {}))
        return _decode_response(await self._try_nodes(method, path, headers, body, options.get("timeout")), shape)

    async def _try_nodes(
        self, method: str, path: str, headers: dict[str, str], body: bytes | None, timeout: float | None
    ) -> bytes:
        """Try all nodes in turn, for several rounds, and return the body of the first successful response."""
        attempts = _FailedAttempts(method)
        outlasts_restart = method != "GET" and len(self._urls) > 1
        retry_period = self._retry_period if outlasts_restart else 0.0
        deadline = time.monotonic() + retry_period
        overload_deadline = time.monotonic() + OVERLOAD_PATIENCE
        rounds = 0
        while True:
            attempts.begin_round()
            for url in self.urls:
                try:
                    content = await self._fetch_body(method, url + path, headers, body, timeout or self._timeout)
                except _NoResponse as error:
                    attempts.add_silence(url, error)
                except ProblemError as error:
                    if attempts.add_refusal(url, error):
                        self._try_first(url)
                        raise _add_doubt(error, attempts.describe_doubt()) from None
                else:
                    self._try_first(url)
                    return content

            if attempts.overload is not None:
                if time.monotonic() >= overload_deadline:
                    break
                await self._wait_for_overload(attempts.overload)
                # A node has answered, so the request gets its full time again if they all fall silent later.
                deadline = time.monotonic() + retry_period
                rounds = 0
                continue

            rounds += 1
            delay = compute_retry_delay(rounds, deadline - time.monotonic())
            if delay is None or attempts.full_disks == len(self._urls):
                break
            await asyncio.sleep(delay)
        raise attempts.build_error(self._urls)

    async def _fetch_body(
        self, method: str, url: str, headers: dict[str, str], body: bytes | None, timeout: float
    ) -> bytes:
        """Send a request to one node, and return the body of its response. Raises _NoResponse, ProblemError."""
        with _translate_errors():
            # The total timeout of aiohttp would swallow a cancellation that arrives just when the time is up.
            async with asyncio.timeout(timeout), await self._send_request(method, url, headers, body) as response:
                return await response.read()

    async def _wait_for_overload(self, refusal: ProblemError) -> None:
        """Wait for the refusal's Retry-After, and a random part more, so that not all clients return together."""
        if self.on_overload is not None:
            self.on_overload(refusal)
        await asyncio.sleep((refusal.retry_after or RETRY_DELAY) * random.uniform(1, 1.5))

    async def _send_request(
        self,
        method: str,
        url: str,
        headers: dict[str, str],
        body: bytes | None = None,
        *,
        idle: float | None = None,
    ) -> "aiohttp.ClientResponse":
        """Send a request to one node, and return its open response. Raises ProblemError if the node refuses.

        The response may take any time. With `idle`, it may not pause for longer than this many seconds.
        If the node refuses the token and the token has changed meanwhile, the request is sent once more.
        """
        import aiohttp

        limits = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT, sock_read=idle)
        try:
            return await self._send_attempt(method, url, headers, body, limits)
        except ProblemError as error:
            if error.problem.status != 401:
                raise
            renewed = headers | self._reload_token()
            if renewed == headers:
                raise
        headers.update(renewed)
        return await self._send_attempt(method, url, headers, body, limits)

    def _reload_token(self) -> dict[str, str]:
        """Read the token again, because a key rotation changes it. Return the header that carries it."""
        if self._token_source is not None and not self._token_urls:
            with suppress(InvalidInput):
                self._token = resolve_target(*self._token_source).token or self._token
        return self._headers

    async def _send_attempt(
        self, method: str, url: str, headers: dict[str, str], body: bytes | None, limits: "aiohttp.ClientTimeout"
    ) -> "aiohttp.ClientResponse":
        from yarl import URL

        session = await self._sessions.ensure_session()
        response = await session.request(
            method,
            URL(url, encoded=True),
            headers=headers,
            data=None if body is None else io.BytesIO(body),  # large raw bytes would block the event loop
            timeout=limits,
            allow_redirects=False,
            middlewares=(_send_once,) if method in ("PUT", "DELETE") else (),
        )
        self.answered_by = response.headers.get("X-Collect-Node")
        staleness = response.headers.get("X-Collect-Staleness", "")
        self.staleness = int(staleness) if staleness.isdecimal() else None
        if response.status >= 300:
            async with response:
                raise _decode_problem(response, await response.read())
        return response

    async def download_file(self, path: str, file: Path, *, query: Query) -> None:
        """Internal. Write the response to a GET request into `file`. If a node fails, start again with the next one."""
        reason = ""
        path = path + _format_query(query)
        for url in self.urls:
            try:
                with _translate_errors():
                    async with await self._send_request(
                        "GET", url + path, self._headers, idle=STREAM_TIMEOUT
                    ) as response:
                        with file.open("wb") as target:
                            async for chunk in response.content.iter_any():
                                target.write(chunk)
            except _NoResponse as error:
                reason = str(error)
            else:
                self._try_first(url)
                return
        raise Unreachable(self._urls, reason, timed_out=reason == TIMED_OUT)

    async def stream_lines(self, method: str, path: str, shape: type[T], *, query: Query) -> AsyncIterator[T]:
        """Internal. Yield each JSON line of a long response as a `shape`. Once a node answers, there is no failover."""
        headers = {**self._headers, "Content-Type": "application/json", "Accept": NDJSON}
        reason = ""
        path = path + _format_query(query)
        begun = False
        for url in self.urls:
            try:
                with _translate_errors():
                    async with await self._send_request(method, url + path, headers, idle=LINE_TIMEOUT) as response:
                        self._try_first(url)
                        begun = True
                        async for line in response.content:
                            yield _decode_response(line, shape)
                        return
            except _NoResponse as error:
                reason = str(error)
                if begun:
                    break
        raise Unreachable(self._urls, reason, timed_out=reason == TIMED_OUT)

    async def stream_events(self, *, task: str | None = None, after: str | None = None) -> AsyncIterator[Event]:
        """Follow the events of the mesh as they happen, without end. If a node fails, continue through another one.

        Args:
            task: Only the events of this task.
            after: The `id` of the last event that you have seen. By default the stream starts now.

        Yields:
            Each event, with its `id`, `kind` and `data`. The kind `"reset"` means that events may have been missed, so
            read the current state again.

        Raises:
            Unreachable: No node has answered, although each was tried three times.

        """
        failures = 0
        broken = False
        while True:
            url = self._urls[0]
            try:
                async for event in self._read_events(url, task, after):
                    failures = 0
                    if broken and after is None:  # without an id to resume at, events may have been missed
                        yield Event(id="", kind="reset", data={"reason": "the stream was interrupted"})
                    broken = False
                    if event is not None:  # None is a heartbeat
                        after = event.id or after
                        yield event
                reason = "the node ended the stream"
            except (_NoResponse, ProblemError) as error:
                if isinstance(error, ProblemError) and error.problem.status not in FAILOVER_STATUSES:
                    raise
                reason = str(error)

            # Continue with the next node, and try this one last.
            failures += 1
            broken = True
            self._urls = [*(other for other in self._urls if other != url), url]
            if failures >= MIN_ROUNDS * len(self._urls):
                raise Unreachable(self._urls, reason, timed_out=reason == TIMED_OUT)
            await asyncio.sleep(RETRY_DELAY)

    async def _read_events(self, url: str, task: str | None, after: str | None) -> AsyncIterator[Event | None]:
        """Yield the events that one node sends, and None for each heartbeat."""
        headers = {**self._headers, "Accept": "text/event-stream"}
        if after is not None:
            headers["Last-Event-ID"] = after
        url += "/v1/events" + _format_query({"scope": "cluster", "task": task})
        with _translate_errors():
            async with await self._send_request("GET", url, headers, idle=STREAM_TIMEOUT) as response:
                async for frame in read_frames(response.content.iter_any()):
                    yield frame and Event(
                        id=frame.id, kind=frame.kind, data=_decode_response(frame.data, dict[str, Any])
                    )

    def _try_first(self, url: str) -> None:
        self._urls = [url, *(other for other in self._urls if other != url)]

    def _add_nodes(self, nodes: Iterable[Node]) -> None:
        """Append the URLs of the live nodes that this client can reach."""
        current = urlsplit(self.url)
        for node in nodes:
            url = _find_api_url(node, current.scheme, local=is_loopback(current.hostname or ""))
            if url and url not in self._urls:
                self._urls.append(url)


def compute_retry_delay(rounds: int, seconds_left: float) -> float | None:
    """Return the seconds to wait after `rounds` failed rounds through all nodes, or None to give up."""
    delay = RETRY_DELAY * (1 << min(rounds - 1, 3))
    return delay if rounds < MIN_ROUNDS or delay < seconds_left else None


def _find_local_token(urls: Sequence[str]) -> str | None:
    """Return the token of the first node that this user runs here, or None if any node is on another host."""
    if not all(is_loopback(urlsplit(url).hostname or "") for url in urls):
        return None
    return next(filter(None, map(find_token, urls)), None)


def _find_api_url(node: Node, scheme: str, *, local: bool) -> str | None:
    """Return the URL of a live node's API, or None. A loopback address counts only if the client is `local` too."""
    address = node.addresses.get("http")
    if not address or node.state != "alive":
        return None
    url = address if "://" in address else f"{scheme}://{address}"
    host = urlsplit(url).hostname or ""
    if host in {"", "0.0.0.0", "::"} or (is_loopback(host) and not local):  # noqa: S104 -- not bound, refused
        return None
    return url.rstrip("/")


def _format_query(query: Query) -> str:
    pairs = {}
    for name, value in query.items():
        if value is True:
            pairs[name] = "true"
        elif value is not None and value is not False and value != []:
            pairs[name] = ",".join(value) if isinstance(value, list) else str(value)
    return "?" + urlencode(pairs) if pairs else ""


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Raise _NoResponse in place of the errors which mean that a node does not answer, or stopped answering."""
    import aiohttp

    try:
        yield
    except aiohttp.ClientConnectorCertificateError as error:
        raise _NoResponse(
            f"{error}; set SSL_CERT_FILE to a PEM file with the certificates to trust", sent=False
        ) from error
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        reason = "connection refused" if error.errno == errno.ECONNREFUSED else str(error)
        raise _NoResponse(reason or type(error).__name__, sent=False) from error
    except aiohttp.ClientResponseError as error:  # its own text quotes the bytes that came instead
        raise _NoResponse("the port does not speak HTTP; use the node's HTTP port, not a mesh port") from error
    except TimeoutError as error:
        raise _NoResponse(TIMED_OUT) from error
    except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError) as error:
        raise _NoResponse(str(error) or type(error).__name__) from error


async def _send_once(request: "aiohttp.ClientRequest", send: "aiohttp.ClientHandlerType") -> "aiohttp.ClientResponse":
    """Keep aiohttp from repeating a PUT or DELETE, which would hide that the node may have received it."""
    with _translate_errors():
        return await send(request)


def _add_doubt(failure: ProblemError, doubt: str) -> ProblemError:
    """Append `doubt` to the text of a refusal, unless the refusal already says that something has changed."""
    if not failure.problem.state_changed:
        failure.problem.detail += doubt
    return _build_error(failure.problem, failure.retry_after)


def _build_error(problem: Problem, retry_after: float | None) -> ProblemError:
    if problem.status == UNCONFIRMED and problem.losses:
        return Unconfirmed(problem)
    return ProblemError(problem, retry_after=retry_after)


def _decode_response(body: bytes, shape: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        detail = f"the answer does not come from a collect-node: {error}; check the URL"
        raise ProblemError(_build_unexpected_problem(200, detail)) from None


def _decode_problem(response: "aiohttp.ClientResponse", content: bytes) -> ProblemError:
    try:
        problem = msgspec.json.decode(content, type=Problem)
    except (msgspec.DecodeError, UnicodeDecodeError):
        answer = f"{response.url.origin()} answered {response.status} {response.reason}"
        problem = _build_unexpected_problem(response.status, f"{answer}, but is not a collect-node; check the URL")
    retry_after = response.headers.get("Retry-After", "")
    return _build_error(problem, float(retry_after) if retry_after.isdigit() else None)


def _build_unexpected_problem(status: int, detail: str) -> Problem:
    return Problem(type="about:blank", title="Unexpected answer", status=status, detail=detail)


def _may_have_acted(problem: Problem) -> bool:
    """Check whether a node that has answered with one of `FAILOVER_STATUSES` may have carried out the request."""
    if problem.type.endswith(NO_PLUGIN_NODE):
        return bool(problem.state_changed)
    return not problem.type.endswith(NOT_BEGUN)

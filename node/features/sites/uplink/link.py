"""Sends the requests of a site to the main mesh: over HTTPS, to whichever of its nodes answers.

A request has no overall time limit, because a large one may take long on a slow link. A dead link is noticed in three
ways. The kernel ends a connection whose packets are not acknowledged. A request that has been sent must be answered in
time, which a silent proxy prevents. And if a node fails the requests of the agent, the deliveries that wait for that
node are given up too.
"""

import asyncio
import contextlib
import io
import random
import re
import socket
import ssl
import urllib.request
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from collect_node.platform.sockets import enable_keepalive, limit_unacknowledged_time
from collect_node.schema.tasks import Problem
from node.base.problems import Refused, build_refusal
from plugins.shared.network.net import describe_os_error

CONNECT_TIMEOUT = 15.0
ANSWER_TIMEOUT = 30.0
"""Seconds of silence after which a request of the agent fails."""
DELIVERY_TIMEOUT = 60.0
"""The same for a delivery. A node answers earlier even if the sink is slow, and the site then asks again."""
MAX_UNACKNOWLEDGED_MS = 60_000
MAX_ANSWER_BYTES = 32 << 20
MAX_RETRY_AFTER = 3600.0


class HttpsLink:
    """A site's connection to the main mesh.

    `urls`: the nodes to try. `headers`: identify the site; None while the main mesh would not accept a delivery.
    `proxy`: if it is empty, HTTPS_PROXY and NO_PROXY decide.
    """

    def __init__(self, proxy: str = "") -> None:
        self.urls: Sequence[str] = ()
        self.headers: Mapping[str, str] | None = None
        self.url = ""
        """The node that has answered last."""
        self._proxy = proxy
        self._session: aiohttp.ClientSession | None = None
        self._deliveries: dict[asyncio.Timeout, str] = {}
        self._failures = Counter[str]()

    def open_session(self, context: ssl.SSLContext) -> aiohttp.ClientSession:
        """Begin to accept requests. The caller closes the session."""
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=context, limit=0, socket_factory=_open_socket),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept-Encoding",),
        )
        return self._session

    async def post_json(self, path: str, body: msgspec.Struct, headers: Mapping[str, str]) -> bytes:
        """Send a request that may be repeated. Raises as `post_bytes` does, but tries other nodes after a 5xx too."""
        data = msgspec.json.encode(body)
        headers = {**headers, "Content-Type": "application/json"}
        errors: list[Exception] = []
        for url in self._order_urls():
            try:
                answer = await self._post(url, path, data, headers=headers, timeout=ANSWER_TIMEOUT)
            except Refused as refused:
                if refused.problem.status < 500:
                    raise
                errors.append(ConnectionError(f"{url}: {refused}") if refused.retry_after is None else refused)
            except ConnectionError as error:
                errors.append(error)
                self._failures[url] += 1
                if self._failures[url] > 1:  # a single request may have been queued behind a large delivery
                    self._abort_deliveries(url)
            else:
                del self._failures[url]
                for failed in self._failures:
                    self._abort_deliveries(failed)
                return answer
        raise next((error for error in errors if isinstance(error, Refused)), _join_errors(errors))

    async def post_bytes(self, path: str, body: bytes, query: dict[str, str]) -> bytes:
        """Send a delivery. Raises Refused if the answer is a problem, and ConnectionError if no node answers."""
        if self.headers is None:
            raise ConnectionError("the site is not connected to the main mesh")
        headers = {**self.headers, "Content-Type": "application/octet-stream"}
        errors: list[Exception] = []
        for url in self._order_urls():
            try:
                async with asyncio.timeout(None) as limit:
                    self._deliveries[limit] = url
                    try:
                        return await self._post(url, path, body, headers=headers, timeout=DELIVERY_TIMEOUT, query=query)
                    finally:
                        self._deliveries.pop(limit, None)
            except TimeoutError:
                errors.append(ConnectionError(f"{url}: it has stopped answering"))
            except ConnectionError as error:
                errors.append(error)
        raise _join_errors(errors)

    def _abort_deliveries(self, url: str) -> None:
        for limit in [limit for limit, address in self._deliveries.items() if address == url]:
            del self._deliveries[limit]
            limit.reschedule(0)

    def _order_urls(self) -> list[str]:
        """Stay with the node that works. Otherwise choose at random, so that the sites spread over the nodes."""
        urls = [url for url in dict.fromkeys(self.urls) if url.startswith("https://")]
        return sorted(random.sample(urls, len(urls)), key=lambda url: url != self.url)

    async def _post(
        self,
        url: str,
        path: str,
        body: bytes,
        *,
        headers: Mapping[str, str],
        timeout: float,
        query: Mapping[str, str] | None = None,
    ) -> bytes:
        assert self._session is not None
        limits = aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT, sock_read=timeout)
        try:
            async with self._session.post(
                url.rstrip("/") + path,
                data=body if len(body) < 1 << 20 else io.BytesIO(body),
                params=query,
                headers=headers,
                proxy=self._find_proxy(url),
                timeout=limits,
                allow_redirects=False,
            ) as response:
                answer = await _read_answer(response)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise ConnectionError(f"{url}: {_explain_failure(error)}") from None

        if response.status < 300:
            self.url = url
            self._failures.pop(url, None)
            return answer
        raise _decode_refusal(url, response, answer)

    def _find_proxy(self, url: str) -> str | None:
        if self._proxy:
            return self._proxy
        proxies = urllib.request.getproxies_environment()
        address = URL(url)
        if "https" not in proxies or urllib.request.proxy_bypass_environment(  # type: ignore[attr-defined]
            f"{address.host}:{address.port}", proxies
        ):
            return None
        return proxies["https"] if "://" in proxies["https"] else f"http://{proxies['https']}"


def _open_socket(address_info: tuple[Any, ...]) -> socket.socket:
    connection = socket.socket(*address_info[:3])
    enable_keepalive(connection)
    limit_unacknowledged_time(connection, MAX_UNACKNOWLEDGED_MS)
    return connection


async def _read_answer(response: aiohttp.ClientResponse) -> bytes:
    answer = bytearray()
    async for chunk in response.content.iter_any():
        answer += chunk
        if len(answer) > MAX_ANSWER_BYTES:
            raise ConnectionError(f"its answer is larger than {MAX_ANSWER_BYTES >> 20} MiB")
    return bytes(answer)


def _decode_refusal(url: str, response: aiohttp.ClientResponse, answer: bytes) -> Refused | ConnectionError:
    """Turn a failed answer into an error. If it is not a problem document, it is from a load balancer or the like."""
    header = response.headers.get("Retry-After", "")
    wait = min(float(header), MAX_RETRY_AFTER) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", header) else None
    with contextlib.suppress(ValueError, RecursionError, msgspec.DecodeError):
        return Refused(msgspec.json.decode(answer, type=Problem), retry_after=wait)
    text = f"{url}: the answer is HTTP {response.status}, and not from a node of the main mesh"
    if wait is not None and response.status in (429, 503):
        return build_refusal(response.status, "busy", text, retry_after=wait)
    return ConnectionError(text)


def _join_errors(errors: Sequence[Exception]) -> ConnectionError:
    return ConnectionError("; ".join(sorted(map(str, errors))[:3]) or "the main mesh has no https:// address")


def _explain_failure(error: Exception) -> str:
    """Say why a request has no answer. The text of aiohttp is avoided, because it may quote the proxy's password."""
    match error:
        case aiohttp.ClientHttpProxyError(status=status):
            is_login = status in (401, 407)
            remedy = "check the user and the password in its URL" if is_login else "let it connect to this address"
            return f"the proxy answers HTTP {status} ({remedy})"
        case aiohttp.ClientConnectorCertificateError(certificate_error=cause):
            reason = getattr(cause, "verify_message", "it is not valid")
            rebuilt = "If the main mesh was rebuilt, run `collect backup restore --settings` there"
            return f"its certificate is not trusted ({reason}); check the address, or set upstream.ca_file. {rebuilt}"
        case aiohttp.ClientSSLError():
            return "it does not answer with TLS"
        case aiohttp.ClientConnectorError():
            what = "the proxy " if isinstance(error, aiohttp.ClientProxyConnectionError) else ""
            reason = error.strerror if isinstance(error, aiohttp.ClientConnectorDNSError) else describe_os_error(error)
            return f"cannot connect to {what}{error.host}:{error.port} ({reason or 'no answer'})"
        case TimeoutError():
            return "no answer in time"
        case OSError():
            return describe_os_error(error) or str(error)
        case ValueError():
            return "the address or the proxy is not a valid URL"
        case _:
            return "the connection broke"

"""Masks the credentials that a server repeats in its response.

The author of a task chooses where a secret goes in a request, and many servers quote a parameter that they do not
understand. Masking the records would come too late, because an expression can cut or reverse a text. So the response
is masked before anything reads it.

An error response loses every secret and token. A successful response is data, so it loses only those that the author
must not see: secrets that are bound to hosts, and tokens that were obtained with them.
"""

import functools
from collections.abc import AsyncGenerator, Iterable
from typing import TYPE_CHECKING

import msgspec
from multidict import CIMultiDict
from yarl import URL

from collect_node.plugin import Permanent, PluginContext
from plugins.http.fetch import HttpResponse
from plugins.http.request import HttpRequest
from plugins.shared.options.decoding import MASK
from plugins.shared.options.masking import MIN_LENGTH, MIN_LENGTH_IN_DATA, mask_text, may_contain_secret

if TYPE_CHECKING:
    import aiohttp

BLOCK_BYTES = 1 << 20
OVERLAP_BYTES = 1 << 14
"""Bytes of the previous block in which a secret may begin. Servers accept no longer headers."""

_mask_header = functools.lru_cache(maxsize=128)(mask_text)
"""Most headers are the same in each response of a server."""


class EchoFilter:
    """Masks the responses of one plugin instance."""

    def __init__(self, context: PluginContext) -> None:
        self._context = context
        self._alerted = False
        secrets = context.internal.secrets
        self.bound_secrets = frozenset(
            {value for value, hosts in secrets.items() if hosts is not None and len(value) >= MIN_LENGTH_IN_DATA}
        )

    async def mask_response(
        self, response: HttpResponse, *, tokens: Iterable[str] = (), user_names: Iterable[str] = ()
    ) -> HttpResponse:
        """Return the response without credentials.

        Args:
            response: A response with any status.
            tokens: What signing in has added to the request.
            user_names: Secrets that only say who signs in. Records may contain them, for example as an author.

        """
        if response.status < 300:
            if not self.bound_secrets:
                return response
            long_tokens = [token for token in tokens if len(token) >= MIN_LENGTH_IN_DATA]
            values = self.bound_secrets.difference(user_names).union(long_tokens)
            body = await self.mask_success_body(response.body, values)
        else:
            values = frozenset(
                value for value in (*self._context.internal.secrets, *tokens) if len(value) >= MIN_LENGTH
            )
            body = _mask_body(response.body, values)

        if not values or (body == response.body and not _may_quote_in_head(response, values)):
            return response  # a copy would parse its body again
        return msgspec.structs.replace(
            response,
            body=body,
            reason=mask_text(response.reason, values),
            url=_mask_url(response.url, values),
            headers=CIMultiDict((name, _mask_header(text, values)) for name, text in response.headers.items()),
            links={relation: _mask_url(url, values) for relation, url in response.links.items()},
        )

    async def mask_success_body(self, body: bytes, values: frozenset[str]) -> bytes:
        """Mask the body of a successful response. This changes data, so it raises an alert.

        A credential in the query of a link raises none, because many APIs repeat it in the link to the next page.
        """
        may_be_utf_16 = 0 in body[:4]
        if not values or not (may_be_utf_16 or may_contain_secret(body, values)):
            return body

        masked = _mask_body(body, values)
        if not self._alerted and _count_masks(masked) > _count_masks(body):
            self._alerted = True
            await self._context.alert(
                f"a response contains a secret that is bound to hosts, so the rows have {MASK} in its place; "
                "if the value is not a credential, write it into the task as plain text"
            )
        return masked

    async def read_file_blocks(
        self, response: "aiohttp.ClientResponse", request: HttpRequest
    ) -> AsyncGenerator[bytes, None]:
        """Yield the body of a download. Raises Permanent for a bound secret, because a mask would damage the file."""
        recent = b""
        async for block in response.content.iter_chunked(BLOCK_BYTES):
            if self.bound_secrets:
                recent = recent[-OVERLAP_BYTES:] + block
                text = recent.decode(errors="replace") if may_contain_secret(recent, self.bound_secrets) else ""
                if mask_text(text, self.bound_secrets) != text:
                    raise Permanent(
                        f"{request}: the response contains a secret that is bound to hosts; check the URL and headers",
                        code="secret",
                    )
            yield block


def _may_quote_in_head(response: HttpResponse, values: frozenset[str]) -> bool:
    """Check whether any part of a response but its body may need a mask."""
    if response.links:
        return True
    texts = [response.reason, response.url.raw_path, response.url.raw_query_string, *response.headers.values()]
    return texts != [_mask_header(text, values) for text in texts]


def _mask_body(body: bytes, values: frozenset[str]) -> bytes:
    """Mask the values in a body. Other charsets than UTF-16 are read as UTF-8, which keeps all other bytes."""
    encoding = "utf-8"
    errors = "surrogateescape"
    if b"\0" in body[:4] and len(body) % 2 == 0:
        big_endian = body.startswith((b"\xfe\xff", b"\0"))
        encoding = "utf-16-be" if big_endian else "utf-16-le"
        errors = "surrogatepass"
    return mask_text(body.decode(encoding, errors), values).encode(encoding, errors)


def _mask_url(url: URL, values: frozenset[str]) -> URL:
    return URL.build(
        scheme=url.scheme,
        authority=url.raw_authority,
        path=mask_text(url.raw_path, values),
        query_string=mask_text(url.raw_query_string, values),
        encoded=True,
    )


def _count_masks(body: bytes) -> int:
    return body.count(MASK.encode()) - body.count(f"={MASK}".encode())

"""An HTTP request, and how error messages describe it without its credentials."""

import re
import textwrap
from collections.abc import Mapping
from typing import Any

import msgspec
from yarl import URL

from plugins.http.body import BodyFormat
from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.shared.options.masking import MIN_LENGTH_IN_DATA, mask_text
from plugins.shared.options.url_masks import mask_webhook_url

DEFAULT_MAX_BYTES = 16 << 20
MAX_PARAMS_CHARS = 100
"""A longer list of parameters would push the remedy out of an error message."""

_COOKIE_VALUE = re.compile(r"=([^;\s]+)")
_TOKEN_IN_PATH = re.compile(r"[^/]{16,}|(?=[^/]*\d)[^/]{8,}")
"""A segment of a path that is too long for a word, or has a digit. A server may quote it without the rest."""
_COUNT = re.compile(r"[0-9]{1,9}")


def describe_url(url: URL) -> str:
    """Return scheme, host and path. The user and the query are left out, because they may contain credentials."""
    return f"{url.scheme}://{url.authority.rpartition('@')[2]}{url.raw_path}"


class HttpRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to send.

    `body`: text is sent as it is, other values as JSON, or as a form if the header Content-Type says so. `timeout`:
    seconds for the whole exchange. `max_bytes`: limit of the decompressed response. `format`: the format of the
    response. `follow`: follow redirects. Otherwise the redirect is the response. `cache`: seconds for which an
    `HttpClient` may take the response from the cache; None: it does not use the cache. `is_large`: `timeout` applies to
    each part of the response instead. `encoding`: the encoding of the response, if the task states it.

    For error messages, `page` is the number of the page, and `counters` are the parameters whose numbers may be shown.
    `hides_path`: the path may be a token, as that of a webhook, so no message shows it.
    """

    method: str
    url: URL
    headers: Mapping[str, str]
    body: Any = None
    timeout: float = 30.0
    max_bytes: int = DEFAULT_MAX_BYTES
    format: BodyFormat = "auto"
    encoding: str = ""
    follow: bool = True
    is_large: bool = False
    cache: float | None = None
    page: int | None = None
    counters: frozenset[str] = frozenset()
    hides_path: bool = False

    def __str__(self) -> str:
        details = []
        if self.page is not None and self.page > 1:
            details.append(f"page {self.page}")
        if params := self._describe_params():
            details.append(f"parameters: {params}")

        line = f"{self.method} {self.describe_target(self.url)}"
        return f"{line} ({', '.join(details)})" if details else line

    def describe_target(self, url: URL) -> str:
        """Describe the URL of this request, or one to which it is redirected."""
        return mask_webhook_url(describe_url(url)) if self.hides_path else describe_url(url)

    def _describe_params(self) -> str:
        """Name the parameters. Any value but a page number or an offset may be a credential or a masked cursor."""
        described = []
        for name, value in self.url.query.items():
            if name in self.counters and _COUNT.fullmatch(value):
                described.append(f"{name}={value}")
            elif value.strip("=") and name.isprintable():  # a word without a value may be a token, also in Base64
                described.append(name)
        return textwrap.shorten(", ".join(dict.fromkeys(described)), MAX_PARAMS_CHARS, placeholder=" ...")

    def mask_credentials(self, text: str) -> str:
        """Mask the parameters and headers that may be credentials, also those that the task has as plain text."""
        words = (
            word
            for name, value in (*self.url.query.items(), *self.headers.items())
            if rate_credential(name, value, in_request=True) >= Certainty.POSSIBLE
            for word in (*value.split(), *_COOKIE_VALUE.findall(value))
        )
        values = {word for word in words if len(word) >= MIN_LENGTH_IN_DATA}
        if self.hides_path and self.url.path != "/":
            values.update([self.url.path], _TOKEN_IN_PATH.findall(self.url.path))
        return mask_text(text, frozenset(values))

"""Entries of an RSS or Atom feed.

Feeds have wrong dates, or none. So a position has no time: it holds a short hash of each entry that was seen. An entry
is new if its id or its update time is new.
"""

import asyncio
import base64
import hashlib
import io
import re
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any

import msgspec
from yarl import URL

from collect_node._data.types import build_schema
from collect_node._plugin.options import MaybeSecret, about, check_headers, require_package
from collect_node._plugin.remedies import THE_URL, Phrase
from collect_node.plugin import Batch, CollectContext, Permanent, PluginOptions, Record, Retryable, Source
from plugins.http.answer import classify_response
from plugins.http.cached import store_response
from plugins.http.client import HttpClient
from plugins.http.fetch import HttpResponse
from plugins.http.options import MAX_RESPONSE_BYTES
from plugins.http.request import HttpRequest, describe_url
from plugins.shared.options.proxy import ProxyName
from plugins.shared.records.added_fields import AddedFields, add_fields
from plugins.shared.text.decoding import EncodingOption, check_encoding_label
from plugins.shared.text.report import EncodingReport
from plugins.web.urls import check_web_url

REMEMBERED_ENTRIES = 200
"""Entries that are remembered after they have left the feed. A stale copy of the feed may bring them back."""
MAX_ENTRIES = 20_000
"""Entries of a feed. Each takes 9 bytes of the position, and no fact may be larger than 1 MiB."""
_CLOSING_TAG = re.compile(rb"</(\w+:)?(rss|feed|rdf)\s*>", re.IGNORECASE)
_REFERENCES = re.compile(rb"(?:&#(?:\d{5,20}|x[\da-f]{4,20});)+", re.IGNORECASE)
_SCHEMA = build_schema(published="timestamp", updated="timestamp")


class FeedOptions(PluginOptions, kw_only=True):
    url: Annotated[str, about("The feed.", "https://example.org/feed.xml")]
    headers: Annotated[dict[str, MaybeSecret], about("Headers.", {"Authorization": {"secret": "API_TOKEN"}})] = {}
    params: Annotated[
        dict[str, MaybeSecret], about("Parameters to add to the query.", {"token": {"secret": "API_TOKEN"}})
    ] = {}
    proxy: ProxyName = ""
    add_fields: AddedFields = {}
    timeout: Annotated[float, about("Seconds for the request.", 60, gt=0)] = 30.0
    max_bytes: Annotated[int, about("The largest feed.", 50_000_000, ge=1, le=MAX_RESPONSE_BYTES)] = 16 << 20
    encoding: EncodingOption = ""
    stream: Annotated[str, about("A label for the rows.", "news")] = ""

    def __post_init__(self) -> None:
        require_package("url", "feedparser", "web")
        check_web_url("url", self.url)
        check_headers(self.headers)
        check_encoding_label(self.encoding)


class FeedSource(Source[FeedOptions]):
    """Entries of an RSS or Atom feed."""

    modes = frozenset({"full", "incremental"})
    resumes_last_run = True
    limits_own_rate = True
    deterministic = False
    defining_options = frozenset({"url", "params", "add_fields", "stream", "encoding"})
    operational_options = frozenset({"headers", "max_bytes", "proxy", "timeout"})

    async def warm_up(self) -> None:
        import feedparser  # noqa: F401 -- loading it is the purpose

        await HttpClient(self.context, None).warm_up(URL(self.options.url))

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        if context.resume is not None:  # the only batch is stored
            return
        since = context.request.since
        seen = dict.fromkeys(_parse_cursor(since.value) if since else ())
        response = await self._fetch_feed()
        entries = _index_entries(await asyncio.to_thread(_parse_entries, response))
        encodings = EncodingReport(self.context)
        encodings.add_text(response.text, describe_url(response.request.url))
        await encodings.name_guesses(context)
        await store_response(self.context, response)
        new = [record for entry_hash, record in entries.items() if entry_hash not in seen]
        departed = [entry_hash for entry_hash in seen if entry_hash not in entries]
        end = [" ".join([*entries, *departed[: max(REMEMBERED_ENTRIES, len(seen) - len(entries))]])]
        batch = Batch(self.options.stream, new, None, end, len(response.body), schema=_SCHEMA)
        yield add_fields(batch, self.options.add_fields)
        await encodings.remember_guesses(context)

    async def _fetch_feed(self) -> HttpResponse:
        options = self.options
        request = HttpRequest(
            method="GET",
            url=URL(options.url).extend_query(options.params),
            headers=options.headers,
            timeout=options.timeout,
            max_bytes=options.max_bytes,
            encoding=options.encoding,
            cache=0,
        )
        response = await HttpClient(self.context, None, reads_rows=True).send_request(lambda _: request)
        classify_response(response, (), self.context.clock())
        return response


def _parse_cursor(cursor: Any) -> list[str]:
    match cursor:
        case [str(hashes)]:
            return hashes.split()
    raise Permanent(
        f"the cursor {cursor!r:.100} is not a list of entries; {Phrase('set-state')}",
        code="options",
    )


def _index_entries(entries: Sequence[Record]) -> dict[str, Record]:
    """Index entries by hash. Some feeds give several entries the same id; link and title then tell them apart."""
    distinct = {(entry["id"], entry["updated"], entry["url"], entry["title"]): entry for entry in entries}
    counts = Counter(key[:2] for key in distinct)
    return {_hash_value(key if counts[key[:2]] > 1 else key[:2]): entry for key, entry in distinct.items()}


def _join_surrogates(references: re.Match[bytes]) -> bytes:
    """Join the UTF-16 surrogate pairs in which some feeds write an emoji. feedparser fails on those."""
    numbers = (
        int(text[1:], 16) if text[:1] == b"x" else int(text) for text in references[0].lower()[2:-1].split(b";&#")
    )
    text = "".join(chr(number) if number <= sys.maxunicode else "\ufffd" for number in numbers)
    joined = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return (
        references[0] if joined == text and "\ufffd" not in text else b"".join(b"&#%d;" % ord(char) for char in joined)
    )


def _parse_entries(response: HttpResponse) -> list[Record]:
    import feedparser

    # Do not pass the bytes themselves: feedparser would take them for the name of a file.
    headers = {"content-type": "application/xml; charset=utf-8"}
    body = _REFERENCES.sub(_join_surrogates, response.text.data)
    parsed = feedparser.parse(io.BytesIO(body), response_headers=headers)

    if not parsed.get("version"):
        raise Retryable(
            f"{response.request}: no RSS or Atom feed; check {THE_URL}: {response.excerpt}", code="unreadable"
        )
    if parsed.bozo and not _CLOSING_TAG.search(body[-4096:]):
        raise Retryable(f"{response.request}: the feed is cut off", code="unreadable")
    if len(parsed.entries) > MAX_ENTRIES:
        raise Permanent(
            f"{response.request}: more than {MAX_ENTRIES} entries; read it with the plugin http", code="page-size"
        )

    # With a base URL, feedparser resolves all links, also in the HTML. It changes the ids too, which must stay.
    base = response.url.with_query(None).with_user(None)
    resolved = feedparser.parse(io.BytesIO(body), response_headers=headers | {"content-location": str(base)})
    return [
        _entry_to_record({**entry, "id": _identify_entry(plain)}, parsed.feed.get("title"), base)
        for plain, entry in zip(parsed.entries, resolved.entries, strict=True)
    ]


def _identify_entry(entry: dict[str, Any]) -> str:
    return entry.get("id") or _hash_value([entry.get("link"), entry.get("title") or entry.get("summary")])


def _entry_to_record(entry: dict[str, Any], feed: str | None, base: URL) -> Record:
    enclosures = [link.get("href") for link in entry.get("links", ()) if link.get("rel") == "enclosure"]
    return {
        "id": entry["id"],
        "url": _resolve_link(entry.get("link"), base),
        "title": entry.get("title"),
        "author": entry.get("author"),
        "published": _format_time(entry.get("published_parsed")),
        "updated": _format_time(entry.get("updated_parsed")),
        "summary": entry.get("summary"),
        "content": next((part.get("value") for part in entry.get("content", ())), None),
        "tags": [tag.get("term") for tag in entry.get("tags", ())],
        "enclosures": [_resolve_link(link, base) for link in enclosures],
        "feed": feed,
    }


def _resolve_link(link: str | None, base: URL) -> str | None:
    try:
        return str(base.join(URL(link))) if link else None
    except ValueError:
        return link


def _format_time(parsed: time.struct_time | None) -> str | None:
    return None if parsed is None else "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}Z".format(*parsed)


def _hash_value(value: object) -> str:
    return base64.urlsafe_b64encode(hashlib.blake2b(msgspec.json.encode(value), digest_size=6).digest()).decode()

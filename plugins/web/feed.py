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

from collect_node.plugin import (
    Batch,
    CollectContext,
    Permanent,
    PluginContext,
    PluginOptions,
    Record,
    Retryable,
    Source,
)
from collect_node.plugin.options import MaybeSecret, about, check_headers, require_package
from plugins.http.answer import judge
from plugins.http.client import Client
from plugins.http.fetch import Answer, Request
from plugins.http.options import LARGEST
from plugins.web.urls import check_address

GONE = 200
"""Entries that are remembered after they have left the feed. A stale copy of the feed may bring them back."""
MOST = 20_000
"""Entries of a feed. Each takes 9 bytes of the position, and no fact may be larger than 1 MiB."""
_END = re.compile(rb"</(\w+:)?(rss|feed|rdf)\s*>", re.IGNORECASE)
_REFERENCES = re.compile(rb"(?:&#(?:\d{5,20}|x[\da-f]{4,20});)+", re.IGNORECASE)
_TIMES = {"published": "timestamp", "updated": "timestamp"}


class FeedOptions(PluginOptions, kw_only=True):
    url: Annotated[str, about("The feed.", "https://example.org/feed.xml")]
    headers: Annotated[dict[str, MaybeSecret], about("Headers.", {"Authorization": {"secret": "API_TOKEN"}})] = {}
    timeout: Annotated[float, about("Seconds for the request.", 60, gt=0)] = 30.0
    max_bytes: Annotated[int, about("The largest feed.", 50_000_000, ge=1, le=LARGEST)] = 16 << 20
    stream: Annotated[str, about("A label for the records.", "news")] = ""

    def __post_init__(self) -> None:
        require_package("url", "feedparser", "web")
        check_address("url", self.url)
        check_headers(self.headers)


class FeedSource(Source[FeedOptions]):
    """Entries of an RSS or Atom feed."""

    modes = frozenset({"full", "incremental"})
    resumes_last_run = True
    limits_own_rate = True
    deterministic = False
    operational_options = frozenset({"headers", "max_bytes", "timeout"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._client = Client(context, None)

    async def warm_up(self) -> None:
        import feedparser  # noqa: F401 -- loading it is the purpose

        await self._client.warm(URL(self.options.url))

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        if context.resume is not None:  # the only batch is stored
            return
        since = context.request.since
        seen = dict.fromkeys(_marks(since.value) if since else ())
        answer = await self._fetch()
        entries = _marked(await asyncio.to_thread(_entries, answer))
        await self._client.keep(answer)
        new = [record for mark, record in entries.items() if mark not in seen]
        gone = [mark for mark in seen if mark not in entries]
        end = [" ".join([*entries, *gone[: max(GONE, len(seen) - len(entries))]])]
        yield Batch(self.options.stream, new, None, end, len(answer.body), fields=_TIMES)

    async def _fetch(self) -> Answer:
        options = self.options
        request = Request(
            method="GET",
            url=URL(options.url),
            headers=options.headers,
            timeout=options.timeout,
            max_bytes=options.max_bytes,
            cache=0,
        )
        answer = await self._client.ask(lambda _: request)
        judge(answer, (), self._client.now())
        return answer


def _marks(cursor: Any) -> list[str]:
    match cursor:
        case [str(marks)]:
            return marks.split()
    raise Permanent(
        f"the cursor {cursor!r:.100} is not a list of entries; restore the state with `collect state set --file`",
        code="options",
    )


def _marked(entries: Sequence[Record]) -> dict[str, Record]:
    """The entries by hash. Some feeds give several entries the same id; link and title then tell them apart."""
    distinct = {(one["id"], one["updated"], one["url"], one["title"]): one for one in entries}
    counts = Counter(key[:2] for key in distinct)
    return {_hash(key if counts[key[:2]] > 1 else key[:2]): one for key, one in distinct.items()}


def _valid(references: re.Match[bytes]) -> bytes:
    """Some feeds write an emoji as a UTF-16 surrogate pair. feedparser fails on those."""
    numbers = (
        int(text[1:], 16) if text[:1] == b"x" else int(text) for text in references[0].lower()[2:-1].split(b";&#")
    )
    text = "".join(chr(number) if number <= sys.maxunicode else "\ufffd" for number in numbers)
    joined = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return references[0] if joined == text and "\ufffd" not in text else b"".join(b"&#%d;" % ord(one) for one in joined)


def _entries(answer: Answer) -> list[Record]:
    import feedparser

    # Do not pass the bytes themselves: feedparser would take them for the name of a file.
    headers = {"content-type": answer.headers.get("Content-Type", "application/xml")}
    parsed = feedparser.parse(io.BytesIO(_REFERENCES.sub(_valid, answer.body)), response_headers=headers)
    if not parsed.get("version"):
        raise Retryable(f"{answer.request}: no RSS or Atom feed; check url: {answer.excerpt}", code="unreadable")
    if parsed.bozo and not _END.search(answer.body[-4096:].replace(b"\0", b"")):
        raise Retryable(f"{answer.request}: the feed is cut off", code="unreadable")
    if len(parsed.entries) > MOST:
        raise Permanent(f"{answer.request}: more than {MOST} entries; read it with the plugin http", code="page-size")
    return [_record(dict(entry), parsed.feed.get("title"), answer.url) for entry in parsed.entries]


def _record(entry: dict[str, Any], feed: str | None, base: URL) -> Record:
    enclosures = [link.get("href") for link in entry.get("links", ()) if link.get("rel") == "enclosure"]
    return {
        "id": entry.get("id") or _hash([entry.get("link"), entry.get("title") or entry.get("summary")]),
        "url": _absolute(entry.get("link"), base),
        "title": entry.get("title"),
        "author": entry.get("author"),
        "published": _time(entry.get("published_parsed")),
        "updated": _time(entry.get("updated_parsed")),
        "summary": entry.get("summary"),
        "content": next((part.get("value") for part in entry.get("content", ())), None),
        "tags": [tag.get("term") for tag in entry.get("tags", ())],
        "enclosures": [_absolute(link, base) for link in enclosures],
        "feed": feed,
    }


def _absolute(link: str | None, base: URL) -> str | None:
    try:
        return str(base.with_query(None).join(URL(link))) if link else None
    except ValueError:
        return link


def _time(parsed: time.struct_time | None) -> str | None:
    return None if parsed is None else "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}Z".format(*parsed)


def _hash(value: object) -> str:
    return base64.urlsafe_b64encode(hashlib.blake2b(msgspec.json.encode(value), digest_size=6).digest()).decode()

"""Visits the pages of a site, breadth first, and makes batches of them.

Requests run ahead, but their results are taken in the order of the frontier. So a number says which URLs are done.

If a page fails, the first URL of the site is requested. If that fails too, the site is down, and the shard tries later.
Otherwise the page gets one more request before it becomes a dead letter.
"""

import asyncio
import hashlib
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import msgspec

from plugins.api import (
    Batch,
    CollectContext,
    CollectError,
    CollectRequest,
    Dropped,
    Permanent,
    PluginContext,
    Position,
    Record,
    Rejected,
    Retryable,
    ShardPlan,
)
from plugins.http.cached import VALIDATORS_KEPT
from plugins.http.session import MAX_REDIRECTS
from plugins.web.frontier import Frontier
from plugins.web.options import CrawlOptions
from plugins.web.page import Page
from plugins.web.urls import Scope, normal, site_of
from plugins.web.visitor import REFUSED, Outcome, Visitor

AHEAD = 16
"""Visits that are started for each request that may run at once. With fewer, one slow page holds up the others."""
BATCH_SECONDS = 1.0
WARM_SITES = 8
"""The number of sites warmed up before a run. The shards of other sites may start much later."""
PAUSE = 1.0
"""Seconds between a failed request and its retry."""
_decode_page = msgspec.msgpack.Decoder(Page).decode


class CrawlCollector:
    """Pages of web sites, found by their links or in sitemaps."""

    Options = CrawlOptions
    budgeted = True
    steady = False
    harmless = frozenset({"concurrency", "delay", "headers", "max_bytes", "timeout", "user_agent"})

    @staticmethod
    def hosts(options: CrawlOptions) -> list[str]:
        """Secrets are in `headers`, which no other hosts get."""
        return options.urls

    async def initialize(self, context: PluginContext) -> None:
        self._context = context
        self._seeds: defaultdict[str, list[str]] = defaultdict(list)
        """Key of a shard -> where it starts."""
        for url in filter(None, map(normal, context.options.urls)):
            self._seeds[_digest("" if context.options.hosts else site_of(url))].append(url)

    async def warm(self) -> None:
        for seeds in list(self._seeds.values())[:WARM_SITES]:
            await Visitor(self._context, seeds).warm(seeds[0])

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:  # noqa: ARG002 -- the contract's
        return [ShardPlan(key=key, affinity=site_of(seeds[0])) for key, seeds in self._seeds.items()]

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        return _Crawl(self._context, self._seeds[context.shard.key]).batches(context)

    async def shutdown(self) -> None:
        """Nothing to release: the session belongs to the node."""


class _Visit(NamedTuple):
    url: str
    depth: int
    known: Page | None
    started: float
    outcome: "asyncio.Task[Outcome]"


class _Found(msgspec.Struct):
    """What the next batch holds. `changed`: pages for the cache. `size`: bytes of all its pages."""

    records: list[Record] = []
    rejected: list[Rejected] = []
    dropped: list[Dropped] = []
    changed: dict[str, bytes] = {}
    size: int = 0


class _Crawl:
    def __init__(self, context: PluginContext, seeds: Sequence[str]) -> None:
        options: CrawlOptions = context.options
        self._options, self._cache, self._seeds = options, context.cache, seeds
        sites = {*map(site_of, seeds), *options.hosts, *(f"{host}:*" for host in options.hosts)}
        self._scope = Scope(sites, options.include, options.exclude)
        self._frontier = Frontier(context.cache)
        self._visitor = Visitor(context, seeds)
        self._visits: deque[_Visit] = deque()
        self._redirects: dict[str, list[str]] = {}
        self._found = _Found()
        self._variant = _digest([Page.__struct_fields__, options.fields, options.headers, options.user_agent])
        """The prefix of the cache keys. It covers everything that affects what is extracted from a page."""

    async def batches(self, context: CollectContext) -> AsyncIterator[Batch]:
        position = context.resume
        if position is not None:
            await self._frontier.restore(position)
        for url in self._seeds:
            self._frontier.add(url, 0)
        try:
            while self._visits or self._frontier.waiting:
                visited = self._frontier.visited
                failure = await self._fill(context)
                if self._frontier.visited > visited:
                    batch = await self._batch(position)
                    position = batch.end
                    yield batch
                if failure is not None:
                    raise failure
        finally:
            for visit in self._visits:
                visit.outcome.cancel()
            await asyncio.gather(*(visit.outcome for visit in self._visits), return_exceptions=True)

    async def _fill(self, context: CollectContext) -> CollectError | None:
        """Take pages until a batch is due, or until an error ends the attempt."""
        end, found = time.monotonic() + BATCH_SECONDS, self._found
        while self._visits or self._frontier.waiting:
            await self._start_visits()
            try:
                self._take(self._visits[0], await self._outcome(self._visits[0]))
            except CollectError as error:
                return error
            self._visits.popleft()
            self._frontier.visited += 1
            if (
                len(found.records) >= context.batch_records
                or found.size >= context.batch_bytes
                or time.monotonic() > end
            ):
                break
        return None

    async def _start_visits(self) -> None:
        """Start many at a time, so that one cache lookup serves them all."""
        waiting, most = self._frontier.waiting, AHEAD * self._options.concurrency
        if not waiting or len(self._visits) > most // 2:
            return
        taken = [waiting.popleft() for _ in range(min(len(waiting), most - len(self._visits)))]
        cached = await self._cache.get("page", [self._variant + url for url, _ in taken])
        for url, depth in taken:
            known = _decode_page(data) if (data := cached.get(self._variant + url)) else None
            outcome = asyncio.create_task(self._visitor.visit(url, start=not depth, known=known))
            self._visits.append(_Visit(url, depth, known, time.monotonic(), outcome))

    async def _outcome(self, visit: _Visit) -> Outcome:
        """Raises Retryable if the site is down, has locked the crawler out, or asks for a long wait."""
        outcome = await visit.outcome
        if isinstance(outcome, Retryable) and outcome.patience is None:
            await asyncio.sleep(visit.started + PAUSE - time.monotonic())
            if isinstance(await self._visitor.visit(self._seeds[0], start=False), Retryable):
                raise outcome
            outcome = await self._visitor.visit(visit.url, start=not visit.depth)
        if isinstance(outcome, Retryable) and outcome.patience is not None:
            raise outcome
        if (
            _refused(outcome)
            and visit.url not in self._seeds
            and _refused(await self._visitor.visit(self._seeds[0], start=False))
        ):
            raise Retryable(
                f"{site_of(self._seeds[0])} now refuses its first URL too; raise delay, or check headers",
                code="refused",
            )
        return outcome

    def _take(self, visit: _Visit, outcome: Outcome) -> None:
        if not isinstance(outcome, Page):
            self._leave_out(visit.url, outcome)
        elif outcome.kind == "redirect" and self._loops(visit.url, outcome.links):
            self._leave_out(visit.url, Dropped("redirect to itself", example=visit.url))
        elif outcome.kind == "redirect" and not any(map(self._scope.has_site, outcome.links)):
            self._leave_out(visit.url, Dropped("redirect to another site", example="".join(outcome.links)))
        else:
            data = msgspec.msgpack.encode(outcome)
            self._found.size += len(data)
            if outcome.validators and outcome is not visit.known:
                self._found.changed[self._variant + visit.url] = data
            self._follow(outcome, visit.depth)
            if outcome.kind == "html":
                self._record(visit, outcome)
            elif foreign := [url for url in outcome.links if not self._scope.has_site(url)]:
                self._found.dropped.append(
                    Dropped("the sitemap names a site that is not in hosts", len(foreign), foreign[0])
                )

    def _loops(self, url: str, target: list[str]) -> bool:
        """Note a redirect. True: it leads back to itself, perhaps through other redirects."""
        self._redirects[url] = target
        for _ in range(MAX_REDIRECTS):
            if target and target != [url]:
                target = self._redirects.get(target[0], [])
        return target == [url]

    def _leave_out(self, url: str, why: Dropped | CollectError) -> None:
        """A link may lead nowhere, but a URL of the task must not."""
        if isinstance(why, Dropped):
            if url not in self._seeds:
                self._found.dropped.append(why)
                return
            why = Permanent(f"the crawl cannot start: {why.reason} ({why.example}); correct urls", code="url")
        if url in self._seeds and len(self._options.urls) == 1:
            raise why
        self._found.rejected.append(Rejected(url, str(why), why.code))

    def _follow(self, page: Page, depth: int) -> None:
        options, frontier = self._options, self._frontier
        depth += page.kind == "html"
        if (page.nofollow and options.robots) or (options.depth is not None and depth > options.depth):
            return
        within = self._scope.has_site if depth == 0 and page.kind != "sitemap" else self._scope.has
        for url in page.links:
            if url not in frontier.known and within(url):
                if len(frontier.known) >= options.max_pages:
                    self._found.dropped.append(Dropped("links beyond max_pages", example=url))
                    return
                frontier.add(url, depth)

    def _record(self, visit: _Visit, page: Page) -> None:
        options, url = self._options, visit.url
        if options.canonical and page.canonical and self._scope.has(page.canonical):
            url = page.canonical
        if page.noindex and options.robots:
            self._found.dropped.append(Dropped("the page says noindex", example=visit.url))
        elif self._frontier.claim(url):
            links = {"links": page.links} if options.links else {}
            self._found.records.append({"url": url, "depth": visit.depth, **page.fields, **links})
        else:
            self._found.dropped.append(Dropped("another page has the same canonical URL", example=visit.url))

    async def _batch(self, start: Position) -> Batch:
        found, self._found = self._found, _Found()
        size, self._visitor.bytes = max(self._visitor.bytes, found.size), 0
        await self._cache.put("page", found.changed, ttl=VALIDATORS_KEPT)
        end = await self._frontier.save()
        return Batch(self._options.stream, found.records, start, end, size, found.rejected, found.dropped)


def _refused(outcome: Outcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == REFUSED


def _digest(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=8).hexdigest()

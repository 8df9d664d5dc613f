"""Visits the pages of a site, breadth first, and makes batches of them.

Requests run ahead, but their results are taken in the order of the frontier. So a number says which URLs are done.

If a page fails, the first URL of the site is requested. If that fails too, the site is down, and the shard tries later.
Otherwise the page gets one more request before it becomes a dead letter.

A record always has the URL from which its content came. A redirect only adds its target to the frontier.

A finished shard is compared with the last published crawl (`plugins.web.losses`), and fails if it has lost pages. To
find that crawl, each plan puts its own name into `source_state`, and each finished shard stores its last position under
that name in the durable cache. The node passes on only the state of published runs. There is none after the task has
changed, or after a crawl by version 1.0.0. The positions then come from `replaced_positions`, and less can be compared.
"""

import asyncio
import contextlib
import hashlib
import time
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from typing import NamedTuple

import msgspec

from collect_node.plugin import (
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
    Source,
)
from collect_node.plurals import format_count
from plugins.files.stores.address import list_hosts, list_paths
from plugins.http.cached import VALIDATOR_TTL
from plugins.http.session import MAX_REDIRECTS
from plugins.web.frontier import RECORDED_KINDS, SEGMENT_TTL, CrawlResult, Frontier
from plugins.web.losses import CrawlResults, compare_crawls, compare_crawls_after_edit, list_failed_urls, was_url_read
from plugins.web.options import CrawlOptions
from plugins.web.page import WebPage
from plugins.web.urls import CrawlScope, get_site, is_login_url, normalize_url
from plugins.web.visitor import NOT_FOUND_REASON, REFUSED_REASON, PageFetcher, VisitOutcome

PREFETCH_FACTOR = 16
"""Visits that are started for each request that may run at once. With fewer, one slow page holds up the others."""
BATCH_SECONDS = 1.0
MAX_WARM_SITES = 8
"""The number of sites warmed up before a run. The shards of other sites may start much later."""
RETRY_DELAY = 1.0
"""Seconds between a failed request and its retry."""
MAX_PROBES = 10
"""How many missing pages are requested to see whether a site that has shrunk has really removed them."""
LOST_PAGES_REMEDY = (
    "To accept a smaller result once, use `collect state reset`; to tolerate such losses, set max_lost_pages"
)
_decode_page = msgspec.msgpack.Decoder(WebPage).decode


class CrawlSource(Source[CrawlOptions]):
    """Pages of web sites, found by their links or in sitemaps."""

    limits_own_rate = True
    writes_paths = True
    deterministic = False
    operational_options = frozenset(
        {"concurrency", "delay", "headers", "max_bytes", "login", "max_lost_pages", "timeout", "user_agent"}
    )
    tracks_changes = True

    @staticmethod
    def list_hosts(options: CrawlOptions) -> list[str]:
        """List the hosts that get secrets. Those of the option `hosts` get none."""
        store = list_hosts(options.download) if options.download else []
        return [*options.urls, *([options.login.url] if options.login else []), *store]

    @staticmethod
    def list_paths(options: CrawlOptions) -> Sequence[str]:
        return list_paths(options.download) if options.download else ()

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._seeds: defaultdict[str, list[str]] = defaultdict(list)
        """Key of a shard -> where it starts."""
        for url in filter(None, map(normalize_url, self.options.urls)):
            self._seeds[_hash_value("" if self.options.hosts else get_site(url))].append(url)

    async def warm_up(self) -> None:
        for seeds in list(self._seeds.values())[:MAX_WARM_SITES]:
            await PageFetcher(self.context, seeds).client.warm_up(seeds[0])

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Plan a shard for each site. Its `end` carries the name of this crawl and a reference to the last one."""
        name = _hash_value([request.task, request.run])
        self.source_state = {"crawl": name}
        return [
            ShardPlan(key=key, end=[name, _find_last_crawl(request, key)], affinity=get_site(seeds[0]))
            for key, seeds in self._seeds.items()
        ]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        seeds = self._seeds[context.shard.key]
        async with (
            contextlib.aclosing(PageFetcher(self.context, seeds, is_preview=context.is_preview)) as visitor,
            contextlib.aclosing(_Crawl(self.context, seeds, visitor).read_batches(context)) as batches,
        ):
            async for batch in batches:
                yield batch


def _find_last_crawl(request: CollectRequest, key: str) -> str | list[Position] | None:
    """Return the name of the last published crawl, or else the positions of its shards that covered these sites.

    With `hosts`, one shard covers all sites. The position None stands for a shard that is no longer known.
    """
    if request.source_state or request.replaced_positions is None:
        return request.source_state.get("crawl")
    if not request.replaced_positions:
        return [None]
    return [
        position for old, position in request.replaced_positions.items() if old == key or _hash_value("") in (old, key)
    ]


class _Visit(NamedTuple):
    url: str
    depth: int
    cached_page: WebPage | None
    started: float
    outcome: "asyncio.Task[VisitOutcome]"


class _PendingBatch(msgspec.Struct):
    """What the next batch holds. `changed`: pages for the cache. `size`: bytes of all its pages."""

    records: list[Record] = []
    rejected: list[Rejected] = []
    dropped: list[Dropped] = []
    changed: dict[str, bytes] = {}
    size: int = 0


class _Crawl:
    def __init__(self, context: PluginContext, seeds: Sequence[str], visitor: PageFetcher) -> None:
        options: CrawlOptions = context.options
        self._options, self._cache, self._seeds = options, context.cache, seeds
        sites = {*map(get_site, seeds), *options.hosts, *(f"{host}:*" for host in options.hosts)}
        self._scope = CrawlScope(sites, options.include, options.exclude)
        self._frontier = Frontier(context.cache)
        self._visitor = visitor
        self._visits: deque[_Visit] = deque()
        self._redirects: dict[str, list[str]] = {}
        self._originals: dict[str, CrawlResult] = {}
        """Canonical pages that were requested ahead of their turn, and were not recorded then."""
        self._last_results: CrawlResults | None = {}
        """The results of the last published crawl. None: there was one, but its results are no longer stored."""
        self._pending = _PendingBatch()
        self._cache_prefix = _hash_value([WebPage.__struct_fields__, options.fields, *visitor.variant])
        """The prefix of the cache keys. It covers everything that affects what is extracted from a page."""

    async def read_batches(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        position = context.resume
        name, last = context.shard.end or (None, None)
        if isinstance(last, str):
            stored = await self._cache.get("frontier", [f"{last} {context.shard.key}"], durable=True)
            self._last_results = await self._load_results([*map(msgspec.json.decode, stored.values())] or [None])
        elif last is not None:
            self._last_results = await self._load_results(last)
        if position is not None:
            await self._frontier.restore_position(position)
        for url in self._seeds:
            self._frontier.add(url, 0)
        try:
            while self._visits or self._frontier.waiting:
                visited = self._frontier.visited
                failure = await self._fill_batch(context)
                if self._frontier.visited > visited:
                    batch = await self._flush_batch(position)
                    position = batch.end
                    yield batch
                if failure is not None:
                    raise failure
        finally:
            for visit in self._visits:
                visit.outcome.cancel()
            await asyncio.gather(*(visit.outcome for visit in self._visits), return_exceptions=True)
        await self._check_lost_pages(edited=isinstance(last, list))
        finished = {f"{name} {context.shard.key}": msgspec.json.encode(position)}
        await self._cache.put("frontier", finished, ttl=SEGMENT_TTL, durable=True)

    async def _load_results(self, positions: Sequence[Position]) -> CrawlResults | None:
        """Load the results of finished shards. Returns None if they have expired, or the task is from another mesh."""
        results: dict[str, CrawlResult] = {}
        for position in positions:
            if position is None:
                return None
            frontier = Frontier(self._cache)
            try:
                await frontier.restore_position(position)
            except Retryable as error:
                if error.code != "frontier":
                    raise
                return None
            results |= {url: result for url, result in frontier.results.items() if self._scope.has_site(url)}
        return results

    async def _check_lost_pages(self, *, edited: bool) -> None:
        """Raise Permanent if the crawl must not replace the last published one. `edited`: that one left no state."""
        now, allowed = self._frontier.results, self._options.max_lost_pages
        if self._last_results is None:
            losses = list_failed_urls(now)
        elif edited:
            losses = compare_crawls_after_edit(self._last_results, now, self._seeds)
        else:
            losses = compare_crawls(self._last_results, now)
        if losses.count <= allowed and losses.halved and len(losses.missing) > allowed:
            for url in losses.missing[:: -(-len(losses.missing) // MAX_PROBES)]:
                if not _is_page_gone(await self._visitor.fetch_page(url, start=False)):
                    losses.reasons[url] = "it has no record now, and less than half as many pages as before have one"
                    losses.count = len(losses.missing)
                    break
        if losses.count > allowed:
            url, reason = next(iter(losses.reasons.items()))
            what = "the last result has" if self._last_results else "the last result may have"
            raise Permanent(
                f"the crawl could not read {format_count(losses.count, 'page')} that {what}, so that result "
                f"stays; for example "
                f"{url}: {reason}. Crawl again with `collect run`. {LOST_PAGES_REMEDY}",
                code="lost-pages",
            )

    async def _fill_batch(self, context: CollectContext) -> CollectError | None:
        """Take pages until a batch is due, or until an error ends the attempt."""
        end, pending = time.monotonic() + BATCH_SECONDS, self._pending
        while self._visits or self._frontier.waiting:
            await self._start_visits()
            try:
                if not self._frontier.has_record((visit := self._visits[0]).url):
                    await self._handle_outcome(visit, await self._await_outcome(visit))
            except CollectError as error:
                return error
            self._visits.popleft()
            self._frontier.visited += 1
            is_full = len(pending.records) >= context.batch_records or pending.size >= context.batch_bytes
            if is_full or time.monotonic() > end:
                break
        return None

    async def _start_visits(self) -> None:
        """Start many at a time, so that one cache lookup serves them all."""
        waiting, max_visits = self._frontier.waiting, PREFETCH_FACTOR * self._options.concurrency
        if not waiting or len(self._visits) > max_visits // 2:
            return
        taken = [waiting.popleft() for _ in range(min(len(waiting), max_visits - len(self._visits)))]
        self._visits += await self._schedule_visits(taken)

    async def _schedule_visits(self, urls: Sequence[tuple[str, int]]) -> list[_Visit]:
        """Start to visit these URLs, which come with their depths."""
        cached = await self._cache.get("page", [self._cache_prefix + url for url, _ in urls])
        visits = []
        for url, depth in urls:
            cached_page = _decode_page(data) if (data := cached.get(self._cache_prefix + url)) else None
            outcome = asyncio.create_task(self._visit_unrecorded_page(url, depth, cached_page))
            visits.append(_Visit(url, depth, cached_page, time.monotonic(), outcome))
        return visits

    async def _visit_unrecorded_page(self, url: str, depth: int, cached_page: WebPage | None) -> VisitOutcome:
        if self._frontier.has_record(url):
            return Dropped("it was recorded as the canonical page of another one")
        return await self._visitor.fetch_page(url, start=not depth, cached_page=cached_page)

    async def _await_outcome(self, visit: _Visit) -> VisitOutcome:
        """Await a visit. Raises Retryable if the site is down, has locked the crawler out, or asks for a long wait."""
        outcome = await visit.outcome
        if isinstance(outcome, Retryable) and outcome.give_up_after is None:
            await asyncio.sleep(visit.started + RETRY_DELAY - time.monotonic())
            if isinstance(await self._visitor.fetch_page(self._seeds[0], start=False), Retryable):
                raise outcome
            outcome = await self._visitor.fetch_page(visit.url, start=not visit.depth)
        if isinstance(outcome, Retryable) and outcome.give_up_after is not None:
            raise outcome
        must_read = not self._options.max_lost_pages and was_url_read(self._last_results or {}, visit.url)
        if isinstance(outcome, Retryable) and must_read:
            raise Retryable(f"{outcome}; the last crawl could read it. {LOST_PAGES_REMEDY}", code=outcome.code)
        if (
            _is_page_refused(outcome)
            and visit.url not in self._seeds
            and _is_page_refused(await self._visitor.fetch_page(self._seeds[0], start=False))
        ):
            problem = f"{get_site(self._seeds[0])} now refuses its first URL too; raise delay, or check headers"
            raise Retryable(problem, code="refused")
        return outcome

    async def _handle_outcome(self, visit: _Visit, outcome: VisitOutcome) -> None:
        url = visit.url
        if not isinstance(outcome, WebPage):
            self._skip_page(url, outcome)
        elif outcome.kind == "redirect":
            self._handle_redirect(visit, outcome)
        elif outcome.kind != "html":
            self._handle_sitemap(visit, outcome)
        elif self._frontier.is_sitemap(url):
            self._skip_page(url, Dropped("a web page instead of a sitemap", example=url))
        elif outcome.noindex and self._options.robots:
            self._follow_links(visit, outcome)
            self._pending.dropped.append(Dropped("the page says noindex", example=url))
            self._frontier.set_result(url, CrawlResult("failed", "the page says noindex"))
        elif original := await self._find_canonical_url(visit, outcome):
            self._follow_links(visit, outcome)
            self._pending.dropped.append(Dropped("a duplicate of its canonical page", example=url))
            self._frontier.set_result(url, CrawlResult("duplicate", original))
        else:
            self._add_record(visit, outcome)

    def _handle_redirect(self, visit: _Visit, page: WebPage) -> None:
        url, target, frontier = visit.url, "".join(page.links), self._frontier
        if self._detect_redirect_loop(url, page.links):
            self._skip_page(url, Dropped("redirect to itself", example=url))
            return
        if is_login_url(target) and not is_login_url(url):
            reason = f"{url} redirects to the login page {target.partition('?')[0]}; check headers, or set exclude"
            self._skip_page(url, Permanent(reason, code="login"))
            return
        if not (target and self._scope.has_site(target)):
            self._skip_page(url, Dropped("redirect to another site", example=target))
        elif frontier.is_sitemap(url):
            self._expect_sitemaps(page.links)
        self._follow_links(visit, page)
        frontier.set_result(url, CrawlResult("redirect" if page.temporary else "moved", target))

    def _handle_sitemap(self, visit: _Visit, page: WebPage) -> None:
        if page.kind == "index":
            self._expect_sitemaps(filter(self._scope.has_site, page.links))
        self._follow_links(visit, page)
        empty = CrawlResult("failed", "the sitemap is empty", sitemap=True)
        self._frontier.set_result(visit.url, CrawlResult("sitemap") if page.links else empty)
        if foreign := [url for url in page.links if not self._scope.has_site(url)]:
            self._pending.dropped.append(
                Dropped("the sitemap names a site that is not in hosts", len(foreign), foreign[0])
            )

    def _expect_sitemaps(self, urls: Iterable[str]) -> None:
        for url in urls:
            if url not in self._frontier.known:
                self._frontier.set_result(url, CrawlResult("waiting", sitemap=True))

    def _detect_redirect_loop(self, url: str, target: list[str]) -> bool:
        """Record a redirect, and return whether it leads back to itself, perhaps through other redirects."""
        self._redirects[url] = target
        for _ in range(MAX_REDIRECTS):
            if target and target != [url]:
                target = self._redirects.get(target[0], [])
        return target == [url]

    def _skip_page(self, url: str, why: Dropped | CollectError) -> None:
        """Drop a link that leads nowhere. A URL of the task, a sitemap and a refused page become dead letters."""
        reason = f"{why.reason} ({why.example})" if isinstance(why, Dropped) else str(why)
        result = CrawlResult("gone" if _is_page_gone(why) else "failed", reason)
        if isinstance(why, Dropped):
            if url in self._seeds:
                why = Permanent(f"the crawl cannot start: {reason}; correct urls", code="url")
            elif self._frontier.is_sitemap(url):
                why = Permanent(f"a sitemap of the index cannot be read: {reason}", code="sitemap")
            elif _is_page_refused(why) and why.example.startswith(("401", "403")):
                why = Permanent(f"{reason}; check headers, or set exclude", code="refused")
        if isinstance(why, Dropped):
            self._pending.dropped.append(why)
        elif url in self._seeds and len(self._options.urls) == 1:
            raise why
        else:
            self._pending.rejected.append(Rejected(url, str(why), why.code))
        self._frontier.set_result(url, result)

    def _follow_links(self, visit: _Visit, page: WebPage) -> None:
        """Cache the page, and add its links to the frontier."""
        options, frontier, data = self._options, self._frontier, msgspec.msgpack.encode(page)
        self._pending.size += len(data)
        if page.validators and page is not visit.cached_page:
            self._pending.changed[self._cache_prefix + visit.url] = data
        depth = visit.depth + (page.kind == "html")
        if (page.nofollow and options.robots) or (options.depth is not None and depth > options.depth):
            return
        within = self._scope.has_site if depth == 0 and page.kind != "sitemap" else self._scope.has_url
        for url in page.links:
            if url not in frontier.known and within(url):
                if len(frontier.known) >= options.max_pages:
                    self._pending.dropped.append(Dropped("links beyond max_pages", example=url))
                    return
                frontier.add(url, depth)

    def _add_record(self, visit: _Visit, page: WebPage) -> None:
        self._follow_links(visit, page)
        links = {"links": page.links} if self._options.links else {}
        self._pending.records.append({"url": visit.url, "depth": visit.depth, **page.fields, **links})
        self._frontier.set_result(visit.url, _summarize_page(page))

    async def _find_canonical_url(self, visit: _Visit, page: WebPage) -> str | None:
        """Return the canonical URL of a page, if the page there has a record that makes this one redundant.

        A canonical link is only a claim: many sites name their home page on every page. So the canonical page is
        requested now, if it has not been visited yet, and the two are compared.
        """
        url, frontier = page.canonical, self._frontier
        if not self._options.canonical or url is None or url == visit.url or not self._scope.has_url(url):
            return None
        earlier_result = frontier.results.get(url) or self._originals.get(url)
        if earlier_result is not None and not _is_duplicate_page(visit.url, page, url, earlier_result):
            return None
        if frontier.has_record(url):
            return url
        ahead = next((other for other in self._visits if other.url == url), None)
        ahead = ahead or (await self._schedule_visits([(url, visit.depth)]))[0]
        original = await ahead.outcome
        if not isinstance(original, WebPage) or original.kind != "html" or original.noindex:
            self._originals[url] = CrawlResult("failed")
        elif _is_duplicate_page(visit.url, page, url, _summarize_page(original)):
            self._add_record(ahead, original)
            return url
        else:
            self._originals[url] = _summarize_page(original)
        return None

    async def _flush_batch(self, start: Position) -> Batch:
        pending, self._pending = self._pending, _PendingBatch()
        pending.rejected += await self._visitor.add_files(pending.records)
        size, self._visitor.client.bytes = max(self._visitor.client.bytes, pending.size), 0
        await self._cache.put("page", pending.changed, ttl=VALIDATOR_TTL)
        end = await self._frontier.save_position()
        return Batch(self._options.stream, pending.records, start, end, size, pending.rejected, pending.dropped)


def _summarize_page(page: WebPage) -> CrawlResult:
    fields = {name: value for name, value in page.fields.items() if name != "title"}
    return CrawlResult("login" if page.login else "page", f"{_hash_value(page.fields['title'])}:{_hash_value(fields)}")


def _is_duplicate_page(url: str, page: WebPage, canonical: str, original: CrawlResult) -> bool:
    """Check whether the fields of both pages are equal. The title may differ if the URLs differ only in the query."""
    own = _summarize_page(page).detail
    if url.partition("?")[0] == canonical.partition("?")[0]:
        own = own[own.index(":") :]
    return original.kind in RECORDED_KINDS and original.detail.endswith(own)


def _is_page_gone(outcome: VisitOutcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == NOT_FOUND_REASON


def _is_page_refused(outcome: VisitOutcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == REFUSED_REASON


def _hash_value(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=8).hexdigest()

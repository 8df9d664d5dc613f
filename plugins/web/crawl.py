"""Visits the pages of a site, breadth first, and makes batches of them.

Requests run ahead, but their results are taken in the order of the frontier. So a number says which URLs are done.

If a page fails, the first URL of the site is requested. If that fails too, the site is down, and the shard tries later.
Otherwise the page gets one more request before it becomes a dead letter.

A record always has the URL from which its content came. A redirect only adds its target to the frontier.

A finished shard is compared with the last published crawl (`plugins.web.losses`), and fails if it has lost pages. To
find that crawl, each plan notes its own name, and each finished shard stores its last position under that name in the
durable cache. The node passes on only the notes of published runs. There is no note after the task has changed, or
after a crawl by version 1.0.0. The positions then come from `replaced_positions`, and less can be compared.
"""

import asyncio
import hashlib
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Sequence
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
from plugins.http.cached import VALIDATORS_KEPT
from plugins.http.session import MAX_REDIRECTS
from plugins.web.frontier import KEPT, RECORDED, Frontier, Result
from plugins.web.losses import Results, compare_after_edit, compare_crawls, list_failures, was_read
from plugins.web.options import CrawlOptions
from plugins.web.page import Page
from plugins.web.urls import Scope, leads_to_login, normal, site_of
from plugins.web.visitor import GONE, REFUSED, Outcome, Visitor

AHEAD = 16
"""Visits that are started for each request that may run at once. With fewer, one slow page holds up the others."""
BATCH_SECONDS = 1.0
WARM_SITES = 8
"""The number of sites warmed up before a run. The shards of other sites may start much later."""
PAUSE = 1.0
"""Seconds between a failed request and its retry."""
PROBES = 10
"""How many missing pages are requested to see whether a site that has shrunk has really removed them."""
REMEDY = "To accept a smaller result once, use `collect state reset`; to tolerate such losses, set max_lost_pages"
_decode_page = msgspec.msgpack.Decoder(Page).decode


class CrawlSource(Source[CrawlOptions]):
    """Pages of web sites, found by their links or in sitemaps."""

    limits_own_rate = True
    deterministic = False
    operational_options = frozenset(
        {"concurrency", "delay", "headers", "max_bytes", "max_lost_pages", "timeout", "user_agent"}
    )
    tracks_changes = True

    @staticmethod
    def list_hosts(options: CrawlOptions) -> list[str]:
        """Secrets are in `headers`, which no other hosts get."""
        return options.urls

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._seeds: defaultdict[str, list[str]] = defaultdict(list)
        """Key of a shard -> where it starts."""
        for url in filter(None, map(normal, context.options.urls)):
            self._seeds[_digest("" if context.options.hosts else site_of(url))].append(url)

    async def warm_up(self) -> None:
        for seeds in list(self._seeds.values())[:WARM_SITES]:
            await Visitor(self.context, seeds).warm(seeds[0])

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """A shard has no fixed end, so its `end` carries the name of this crawl and a reference to the last one."""
        self.source_state = {"crawl": _digest([request.task, request.run])}
        return [
            ShardPlan(
                key=key,
                end=[self.source_state["crawl"], _find_last_crawl(request, key)],
                affinity=site_of(seeds[0]),
            )
            for key, seeds in self._seeds.items()
        ]

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        return _Crawl(self.context, self._seeds[context.shard.key]).batches(context)


def _find_last_crawl(request: CollectRequest, key: str) -> str | list[Position] | None:
    """The name of the last published crawl, or else the positions of its shards that covered the sites of this one.

    With `hosts`, one shard covers all sites. The position None stands for a shard that is no longer known.
    """
    if request.source_state or request.replaced_positions is None:
        return request.source_state.get("crawl")
    if not request.replaced_positions:
        return [None]
    return [position for old, position in request.replaced_positions.items() if old == key or _digest("") in (old, key)]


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
        self._originals: dict[str, Result] = {}
        """Canonical pages that were requested ahead of their turn, and were not recorded then."""
        self._before: Results | None = {}
        """The results of the last published crawl. None: there was one, but its results are no longer stored."""
        self._found = _Found()
        self._variant = _digest([Page.__struct_fields__, options.fields, options.headers, options.user_agent])
        """The prefix of the cache keys. It covers everything that affects what is extracted from a page."""

    async def batches(self, context: CollectContext) -> AsyncIterator[Batch]:
        position = context.resume
        name, last = context.shard.end or (None, None)
        if isinstance(last, str):
            stored = await self._cache.get("frontier", [f"{last} {context.shard.key}"], durable=True)
            self._before = await self._load_results([*map(msgspec.json.decode, stored.values())] or [None])
        elif last is not None:
            self._before = await self._load_results(last)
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
        await self._check_losses(edited=isinstance(last, list))
        finished = {f"{name} {context.shard.key}": msgspec.json.encode(position)}
        await self._cache.put("frontier", finished, ttl=KEPT, durable=True)

    async def _load_results(self, positions: Sequence[Position]) -> Results | None:
        """The results of finished shards. None: they have expired, or the task comes from another mesh."""
        results: dict[str, Result] = {}
        for position in positions:
            if position is None:
                return None
            frontier = Frontier(self._cache)
            try:
                await frontier.restore(position)
            except Retryable as error:
                if error.code != "frontier":
                    raise
                return None
            results |= {url: result for url, result in frontier.results.items() if self._scope.has_site(url)}
        return results

    async def _check_losses(self, *, edited: bool) -> None:
        """Raises Permanent if the crawl must not replace the last published one. `edited`: that one left no note."""
        now, allowed = self._frontier.results, self._options.max_lost_pages
        if self._before is None:
            losses = list_failures(now)
        elif edited:
            losses = compare_after_edit(self._before, now, self._seeds)
        else:
            losses = compare_crawls(self._before, now)
        if losses.count <= allowed and losses.halved and len(losses.missing) > allowed:
            for url in losses.missing[:: -(-len(losses.missing) // PROBES)]:
                if not _is_gone(await self._visitor.visit(url, start=False)):
                    losses.reasons[url] = "it has no record now, and less than half as many pages as before have one"
                    losses.count = len(losses.missing)
                    break
        if losses.count > allowed:
            url, reason = next(iter(losses.reasons.items()))
            what = "the last result has" if self._before else "the last result may have"
            raise Permanent(
                f"the crawl could not read {losses.count:,} pages that {what}, so that result stays; for example "
                f"{url}: {reason}. Crawl again with `collect run`. {REMEDY}",
                code="lost-pages",
            )

    async def _fill(self, context: CollectContext) -> CollectError | None:
        """Take pages until a batch is due, or until an error ends the attempt."""
        end, found = time.monotonic() + BATCH_SECONDS, self._found
        while self._visits or self._frontier.waiting:
            await self._start_visits()
            try:
                if not self._frontier.has_record((visit := self._visits[0]).url):
                    await self._take(visit, await self._outcome(visit))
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
        self._visits += await self._request(taken)

    async def _request(self, urls: Sequence[tuple[str, int]]) -> list[_Visit]:
        """Start to visit these URLs, which come with their depths."""
        cached = await self._cache.get("page", [self._variant + url for url, _ in urls])
        visits = []
        for url, depth in urls:
            known = _decode_page(data) if (data := cached.get(self._variant + url)) else None
            outcome = asyncio.create_task(self._visit_once(url, depth, known))
            visits.append(_Visit(url, depth, known, time.monotonic(), outcome))
        return visits

    async def _visit_once(self, url: str, depth: int, known: Page | None) -> Outcome:
        if self._frontier.has_record(url):
            return Dropped("it was recorded as the canonical page of another one")
        return await self._visitor.visit(url, start=not depth, known=known)

    async def _outcome(self, visit: _Visit) -> Outcome:
        """Raises Retryable if the site is down, has locked the crawler out, or asks for a long wait."""
        outcome = await visit.outcome
        if isinstance(outcome, Retryable) and outcome.give_up_after is None:
            await asyncio.sleep(visit.started + PAUSE - time.monotonic())
            if isinstance(await self._visitor.visit(self._seeds[0], start=False), Retryable):
                raise outcome
            outcome = await self._visitor.visit(visit.url, start=not visit.depth)
        if isinstance(outcome, Retryable) and outcome.give_up_after is not None:
            raise outcome
        if (
            isinstance(outcome, Retryable)
            and not self._options.max_lost_pages
            and was_read(self._before or {}, visit.url)
        ):
            raise Retryable(f"{outcome}; the last crawl could read it. {REMEDY}", code=outcome.code)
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

    async def _take(self, visit: _Visit, outcome: Outcome) -> None:
        url = visit.url
        if not isinstance(outcome, Page):
            self._leave_out(url, outcome)
        elif outcome.kind == "redirect":
            self._take_redirect(visit, outcome)
        elif outcome.kind != "html":
            self._take_sitemap(visit, outcome)
        elif self._frontier.is_sitemap(url):
            self._leave_out(url, Dropped("a web page instead of a sitemap", example=url))
        elif outcome.noindex and self._options.robots:
            self._follow(visit, outcome)
            self._found.dropped.append(Dropped("the page says noindex", example=url))
            self._frontier.set_result(url, Result("failed", "the page says noindex"))
        elif original := await self._find_original(visit, outcome):
            self._follow(visit, outcome)
            self._found.dropped.append(Dropped("a duplicate of its canonical page", example=url))
            self._frontier.set_result(url, Result("duplicate", original))
        else:
            self._record(visit, outcome)

    def _take_redirect(self, visit: _Visit, page: Page) -> None:
        url, target, frontier = visit.url, "".join(page.links), self._frontier
        if self._loops(url, page.links):
            self._leave_out(url, Dropped("redirect to itself", example=url))
            return
        if leads_to_login(url, target):
            reason = f"{url} redirects to the login page {target.partition('?')[0]}; check headers, or set exclude"
            self._leave_out(url, Permanent(reason, code="login"))
            return
        if not (target and self._scope.has_site(target)):
            self._leave_out(url, Dropped("redirect to another site", example=target))
        elif frontier.is_sitemap(url):
            self._expect_sitemaps(page.links)
        self._follow(visit, page)
        frontier.set_result(url, Result("redirect" if page.temporary else "moved", target))

    def _take_sitemap(self, visit: _Visit, page: Page) -> None:
        if page.kind == "index":
            self._expect_sitemaps(filter(self._scope.has_site, page.links))
        self._follow(visit, page)
        empty = Result("failed", "the sitemap is empty", sitemap=True)
        self._frontier.set_result(visit.url, Result("sitemap") if page.links else empty)
        if foreign := [url for url in page.links if not self._scope.has_site(url)]:
            self._found.dropped.append(
                Dropped("the sitemap names a site that is not in hosts", len(foreign), foreign[0])
            )

    def _expect_sitemaps(self, urls: Iterable[str]) -> None:
        for url in urls:
            if url not in self._frontier.known:
                self._frontier.set_result(url, Result("waiting", sitemap=True))

    def _loops(self, url: str, target: list[str]) -> bool:
        """Note a redirect. True: it leads back to itself, perhaps through other redirects."""
        self._redirects[url] = target
        for _ in range(MAX_REDIRECTS):
            if target and target != [url]:
                target = self._redirects.get(target[0], [])
        return target == [url]

    def _leave_out(self, url: str, why: Dropped | CollectError) -> None:
        """A link may lead nowhere. A URL of the task, a sitemap and a page that is refused become dead letters."""
        reason = f"{why.reason} ({why.example})" if isinstance(why, Dropped) else str(why)
        result = Result("gone" if _is_gone(why) else "failed", reason)
        if isinstance(why, Dropped):
            if url in self._seeds:
                why = Permanent(f"the crawl cannot start: {reason}; correct urls", code="url")
            elif self._frontier.is_sitemap(url):
                why = Permanent(f"a sitemap of the index cannot be read: {reason}", code="sitemap")
            elif _refused(why) and why.example.startswith(("401", "403")):
                why = Permanent(f"{reason}; check headers, or set exclude", code="refused")
        if isinstance(why, Dropped):
            self._found.dropped.append(why)
        elif url in self._seeds and len(self._options.urls) == 1:
            raise why
        else:
            self._found.rejected.append(Rejected(url, str(why), why.code))
        self._frontier.set_result(url, result)

    def _follow(self, visit: _Visit, page: Page) -> None:
        """Cache the page, and add its links to the frontier."""
        options, frontier, data = self._options, self._frontier, msgspec.msgpack.encode(page)
        self._found.size += len(data)
        if page.validators and page is not visit.known:
            self._found.changed[self._variant + visit.url] = data
        depth = visit.depth + (page.kind == "html")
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
        self._follow(visit, page)
        links = {"links": page.links} if self._options.links else {}
        self._found.records.append({"url": visit.url, "depth": visit.depth, **page.fields, **links})
        self._frontier.set_result(visit.url, _describe(page))

    async def _find_original(self, visit: _Visit, page: Page) -> str | None:
        """The canonical URL of a page, if the page there has a record that makes this one redundant.

        A canonical link is only a claim: many sites name their home page on every page. So the canonical page is
        requested now, if it has not been visited yet, and the two are compared.
        """
        url, frontier = page.canonical, self._frontier
        if not self._options.canonical or url is None or url == visit.url or not self._scope.has(url):
            return None
        known = frontier.results.get(url) or self._originals.get(url)
        if known is not None and not _is_duplicate(visit.url, page, url, known):
            return None
        if frontier.has_record(url):
            return url
        ahead = next((other for other in self._visits if other.url == url), None)
        ahead = ahead or (await self._request([(url, visit.depth)]))[0]
        original = await ahead.outcome
        if not isinstance(original, Page) or original.kind != "html" or original.noindex:
            self._originals[url] = Result("failed")
        elif _is_duplicate(visit.url, page, url, _describe(original)):
            self._record(ahead, original)
            return url
        else:
            self._originals[url] = _describe(original)
        return None

    async def _batch(self, start: Position) -> Batch:
        found, self._found = self._found, _Found()
        size, self._visitor.bytes = max(self._visitor.bytes, found.size), 0
        await self._cache.put("page", found.changed, ttl=VALIDATORS_KEPT)
        end = await self._frontier.save()
        return Batch(self._options.stream, found.records, start, end, size, found.rejected, found.dropped)


def _describe(page: Page) -> Result:
    fields = {name: value for name, value in page.fields.items() if name != "title"}
    return Result("login" if page.login else "page", f"{_digest(page.fields['title'])}:{_digest(fields)}")


def _is_duplicate(url: str, page: Page, canonical: str, original: Result) -> bool:
    """Whether the fields of both pages are equal. The title may differ if the URLs differ only in their queries."""
    own = _describe(page).detail
    if url.partition("?")[0] == canonical.partition("?")[0]:
        own = own[own.index(":") :]
    return original.kind in RECORDED and original.detail.endswith(own)


def _is_gone(outcome: Outcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == GONE


def _refused(outcome: Outcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == REFUSED


def _digest(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=8).hexdigest()

"""Visits the pages of a site, breadth first, and makes batches of them.

Requests run ahead, but their results are taken in the order of the frontier. So a number says which URLs are done.

If a page fails, another URL of the site is requested. If that fails too, the site is down, and the shard tries later.
Otherwise the page gets one more request before it becomes a dead letter.

A site that is down before the crawl has ever read it does not hold up the other sites. Its URLs become dead letters.

As one of many targets, a crawl has one start URL, and keeps no state. It fails if that URL does, and is retried whole.

A record always has the URL from which its content came. A redirect only adds its target to the frontier.

The items of a page are taken one by one, each with its detail page, and a batch may end between two of them. The page
counts as visited only after the last. A finished shard is compared with the last published crawl; see
`plugins.web.review`.

A doubt that needs the whole crawl is reported before the last batch, so that a retry meets it again.
"""

import asyncio
import contextlib
import itertools
import re
import time
from collections import Counter, defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec
from cachetools import FIFOCache

from collect_node._plugin.context import NO_CACHE
from collect_node._plugin.data import SelectorMatches
from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.outcomes import KEY_COLLISION, Doubt
from collect_node._plugin.remedies import SetOption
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
    Schema,
    ShardPlan,
    Source,
    Stream,
)
from plugins.catalog.capabilities import VisitsSites
from plugins.files.stores.address import list_hosts, list_paths
from plugins.http.cached import VALIDATOR_TTL
from plugins.http.redirects import MAX_REDIRECTS, build_loop_error
from plugins.shared.concurrency import cancel_and_wait
from plugins.shared.records.added_fields import add_fields
from plugins.web.doubts import ALL_VALUES, list_filled_names
from plugins.web.extraction import Item
from plugins.web.frontier import RECORDED_KINDS, CrawlResult, Frontier
from plugins.web.history import CrawlHistory
from plugins.web.items import ItemRecorder, SelectorTally, has_value, hash_value
from plugins.web.losses import was_url_read
from plugins.web.options import CrawlOptions, StreamOptions, choose_key, has_items, is_url_pattern
from plugins.web.page import WebPage, reserve_parser_memory
from plugins.web.review import CrawlReview, suggest_smaller_result
from plugins.web.urls import (
    CrawlScope,
    compile_path_patterns,
    get_origin,
    get_site,
    is_login_url,
    may_be_start,
    normalize_url,
)
from plugins.web.visitor import (
    NOT_FOUND_REASON,
    NOT_HTML_REASON,
    REFUSED_REASON,
    PageFetcher,
    VisitOutcome,
    is_page_gone,
    read_status,
)

PREFETCH_FACTOR = 16
"""Visits that are started for each request that may run at once. With fewer, one slow page holds up the others."""
BATCH_SECONDS = 1.0
MAX_WARM_SITES = 8
"""The number of sites warmed up before a run. The shards of other sites may start much later."""
RETRY_DELAY = 1.0
"""Seconds between a failed request and its retry."""
MAX_DETAILS = 64
"""Detail pages of one list page that are requested ahead."""
MAX_SHARED_DETAILS = 256
"""Detail pages that are kept after use, because other items may link to them too."""
MAX_BARREN_PAGES = 30
"""Pages of a list in a row without new items, after which the list is taken to be endless."""
REQUESTED_URL = "requested_url"
"""The field with the URL of a target, before any redirect."""
_NUMBER = re.compile(r"\d+")
_decode_page = msgspec.json.Decoder(WebPage).decode


class CrawlSource(Source[CrawlOptions], VisitsSites):
    """Pages of web sites, found by their links or in sitemaps."""

    modes = frozenset({"full", "incremental"})
    limits_own_rate = True
    writes_paths = True
    deterministic = False
    operational_options = frozenset(
        {"concurrency", "delay", "headers", "max_bytes", "login", "max_lost_pages", "proxy", "timeout", "user_agent"}
    )
    defining_options = frozenset({
        "urls", "hosts", "follow", "store", "items", "jsonld", "table", "fields", "detail", "types", "key", "streams",
        "report_deleted", "include", "exclude", "depth", "max_pages", "links", "canonical", "robots",
        "ignore_parameters", "keep_parameters", "render", "wait_for", "download", "add_fields", "stream", "encoding",
    })  # fmt: skip
    tracks_changes = compares_runs = True

    @staticmethod
    def list_hosts(options: CrawlOptions) -> list[str]:
        """List the hosts that get secrets. The hosts in the option `hosts` get none."""
        store = list_hosts(options.download) if options.download else []
        return [*options.urls, *([options.login.url] if options.login else []), *store]

    @staticmethod
    def list_paths(options: CrawlOptions) -> Sequence[str]:
        return list_paths(options.download) if options.download else ()

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        reserve_parser_memory()
        self._seeds: defaultdict[str, list[str]] = defaultdict(list)
        """Hash of a site -> where its shards start."""
        for url in filter(None, map(normalize_url, self.options.urls)):
            self._seeds[hash_value("" if self.options.hosts else get_site(url))].append(url)
        self._streams = {f".{hash_value(name)}": name for name in self.options.streams} or {"": ""}
        """What the key of a shard has after its site -> its stream."""
        self._tally: SelectorTally | None = None
        self._list_servers: dict[str, Any] | None = None

    def join_list(self, sites: dict[str, Any]) -> None:
        self._list_servers = sites

    @staticmethod
    def has_streams(options: CrawlOptions) -> bool:
        return bool(options.streams)

    async def list_streams(self) -> list[str]:
        return list(self.options.streams)

    async def describe_stream(self, name: str) -> Stream:
        stream = self.options.streams.get(name) if self.options.streams else self.options
        return Stream(name=name, schema=Schema(key=tuple(choose_key(stream)) if stream else ()))

    def list_selector_matches(self) -> list[SelectorMatches]:
        return self._tally.list_matches() if self._tally else []

    async def warm_up(self) -> None:
        for seeds in list(self._seeds.values())[:MAX_WARM_SITES]:
            await PageFetcher(self.context, seeds).client.warm_up(seeds[0])

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Plan a shard for each site. Its `end` carries the name of this crawl and a reference to the last one."""
        name = hash_value([request.task, request.run])
        self.source_state = {"crawl": name}
        return [
            ShardPlan(
                key=site + suffix, end=[name, _find_last_crawl(request, site + suffix)], affinity=get_site(seeds[0])
            )
            for suffix, stream in self._streams.items()
            if request.stream in ("", stream)
            for site, seeds in self._seeds.items()
        ]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        site, dot, stream = context.shard.key.partition(".")
        own = msgspec.structs.replace(self.context, options=self.options.select_stream(self._streams[dot + stream]))
        is_target = self._list_servers is not None
        visitor = PageFetcher(own, self._seeds[site], is_preview=context.is_preview, is_target=is_target)
        async with contextlib.aclosing(visitor):
            visitor.client.crawls = len(self._streams)
            if self._list_servers is None:
                others = [other + dot + stream for other in self._seeds if other != site]
                crawl = _Crawl(own, self._seeds[site], visitor, other_shards=others)
            else:
                visitor.client.servers = self._list_servers
                crawl = _TargetCrawl(own, self._seeds[site], visitor)
            self._tally = crawl.tally
            async with contextlib.aclosing(crawl.read_batches(context)) as batches:
                async for batch in batches:
                    await visitor.encodings.name_guesses(context)
                    yield add_fields(batch, self.options.add_fields)
            await visitor.encodings.remember_guesses(context)


def _find_last_crawl(request: CollectRequest, key: str) -> str | list[Position] | None:
    """Return the name of the last published crawl, or else the positions of its shards that covered these sites.

    With `hosts`, one shard covers all sites. The position None stands for a shard that is no longer known.
    """
    if request.source_state or request.replaced_positions is None:
        return request.source_state.get("crawl")
    if not request.replaced_positions:
        return [None]
    return [position for old, position in request.replaced_positions.items() if _do_shards_overlap(old, key)]


def _do_shards_overlap(first: str, second: str) -> bool:
    """Check whether the shards with these keys collect the same stream, and have a site in common."""
    first_site, _, first_stream = first.partition(".")
    second_site, _, second_stream = second.partition(".")
    return first_stream == second_stream and (first_site == second_site or hash_value("") in (first_site, second_site))


class _Visit(NamedTuple):
    url: str
    depth: int
    cached_page: WebPage | None
    started: float
    outcome: "asyncio.Task[VisitOutcome]"


class _ItemEntry(msgspec.Struct):
    """An item of the page at this URL and depth. `repeats`: counts the keys of that page."""

    page: str
    depth: int
    item: Item
    repeats: Counter[str]


async def _cancel_visits(visits: Collection[_Visit]) -> None:
    await cancel_and_wait(*(visit.outcome for visit in visits))


class _PendingBatch(msgspec.Struct):
    """What the next batch holds. `changed`: pages for the cache. `size`: bytes of all its pages.

    `unsent`: records that the sink does not get now. Their files may have changed nevertheless.
    """

    records: list[Record] = []
    unsent: list[Record] = []
    rejected: list[Rejected] = []
    dropped: list[Dropped] = []
    changed: dict[str, bytes] = {}
    size: int = 0


class _Crawl:
    """The crawl of one shard. `other_shards`: the keys of the shards that read the task's other sites."""

    def __init__(
        self, context: PluginContext, seeds: Sequence[str], visitor: PageFetcher, *, other_shards: Sequence[str] = ()
    ) -> None:
        options: CrawlOptions = context.options
        self._context = context
        self._options = options
        self._cache = context.cache
        self._seeds = seeds
        self._other_shards = other_shards
        self._working_url = ""
        """A page that this attempt has read."""
        self._outage: Retryable | None = None
        """Set once the site is given up."""
        self._scope = CrawlScope(self._list_sites(seeds), options.include, options.exclude)

        self._frontier = Frontier(context.cache)
        self._visitor = visitor
        self._doubts = visitor.doubts
        self._visits: deque[_Visit] = deque()
        self._redirects: dict[str, list[str]] = {}
        self._originals: dict[str, CrawlResult] = {}
        """Canonical pages that were requested ahead of their turn, and were not recorded then."""
        self._entries: deque[_ItemEntry | tuple[str, CrawlResult]] = deque()
        """The items of the current page that are not taken yet, followed by its result."""
        self._details: dict[str, _Visit] = {}
        self._shared_details = FIFOCache[str, Record](MAX_SHARED_DETAILS)
        self._barren = Counter[str]()
        """A URL without its numbers -> how many such pages in a row had no new items."""
        self._lists: defaultdict[str, set[str]] = defaultdict(set)
        """A URL without its numbers -> digests of the items of such pages."""

        self._is_followed = compile_path_patterns([*filter(is_url_pattern, options.follow), *options.store])
        self.tally = SelectorTally(self._visitor.extractor)
        self._pending = _PendingBatch()
        selectors = [options.follow, *(getattr(options, name) for name in StreamOptions.__struct_fields__)]
        self._cache_prefix = hash_value([WebPage.__struct_fields__, selectors, *visitor.variant])
        """The prefix of the cache keys. It covers everything that affects what is extracted from a page."""
        self._history: CrawlHistory
        self._recorder: ItemRecorder

    def _list_sites(self, urls: Iterable[str]) -> set[str]:
        hosts = self._options.hosts
        return {*map(get_site, urls), *hosts, *(f"{host}:*" for host in hosts)}

    async def read_batches(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        await self._restore_state(context)
        position = context.resume
        try:
            while self._visits or self._frontier.waiting:
                before = self._frontier.visited, len(self._frontier.items)
                failure = await self._fill_batch(context)
                if not (failure or self._visits or self._frontier.waiting):
                    self._doubts.check_rendered_pages(self._frontier.results, self._visitor.extractor)
                    await self._check_selectors()
                if (self._frontier.visited, len(self._frontier.items)) != before:
                    batch = await self._flush_batch(position)
                    position = batch.end
                    yield batch
                if failure is not None:
                    raise failure
        finally:
            await _cancel_visits(self._visits)
            await _cancel_visits(self._details.values())  # afterwards, because a visit starts details

        self._warn_of_unused_follow()
        for record in self._recorder.list_last_records(await self._review_crawl()):
            self._pending.records.append(record)
            if len(self._pending.records) >= context.batch_records:
                batch = await self._flush_batch(position)
                position = batch.end
                yield batch
        if self._frontier.has_unsaved_entries:
            batch = await self._flush_batch(position)
            position = batch.end
            yield batch
        await self._history.save_crawl(position)

    async def _check_selectors(self) -> None:
        known = self._frontier.known
        has_followed = len(known) > len(self._seeds) or any(map(self._is_followed, known))
        try:
            await self._doubts.check_selectors(
                self._frontier, self._history, self._visitor.extractor, has_followed=has_followed
            )
        except Doubt:
            await self._review_crawl()  # a captcha or a login page has no match either, and its error says more
            raise

    async def _review_crawl(self) -> list[str]:
        """Return the keys of the deleted items. Raises Permanent if the crawl must not be published."""
        review = CrawlReview(self._context, self._visitor, self._frontier, self._history, self._recorder)
        return await review.find_deleted_items(self._seeds)

    def _warn_of_unused_follow(self) -> None:
        """Warn if the crawl never left its first pages. That is no evidence, because a list may have only one page."""
        options = self._options
        has_only_seeds = len(self._frontier.known) == len(self._seeds)
        could_go_on = options.depth is None and len(self._seeds) < options.page_limit
        if options.follow and has_only_seeds and could_go_on:
            self._context.report(
                as_warning(f"follow = {options.follow} matches no new link, so only the pages in urls were read")
            )

    async def _restore_state(self, context: CollectContext) -> None:
        self._history = CrawlHistory(self._cache, context, self._other_shards)
        incremental = context.request.mode == "incremental"
        await self._history.load(self._scope)
        self._check_history(context)
        if incremental and self._history.edited:
            self._history.items.clear()  # the sink needs every record again, and the keys may be different ones
        if incremental:
            await self._history.load_sent_items()
        self._recorder = ItemRecorder(
            self._visitor.extractor, self._frontier, self._history.items, incremental=incremental
        )
        if context.resume is not None:
            await self._frontier.restore_position(context.resume)
            self._recount_barren_pages()
        for url in self._seeds:
            self._frontier.add(url, 0)

    def _check_history(self, context: CollectContext) -> None:
        self._doubts.check_history(self._history, context)

    def _recount_barren_pages(self) -> None:
        """Restore the counts of an earlier attempt, so that this one ends an endless list at the same page."""
        filled = {state.page for state in self._frontier.items.values()} if has_items(self._options) else set()
        for url, result in self._frontier.results.items():
            if result.kind in RECORDED_KINDS:
                self._detect_endless_list(url, result, is_filled=url in filled)

    async def _fill_batch(self, context: CollectContext) -> CollectError | None:
        """Take pages and their items until a batch is due, or until an error ends the attempt."""
        end = time.monotonic() + BATCH_SECONDS
        pending = self._pending
        entries = self._entries
        while self._visits or self._frontier.waiting:
            try:
                if not entries:  # go to the next page
                    await self._start_visits()
                    visit = self._visits[0]
                    if not self._frontier.has_record(visit.url):  # else it was taken as a canonical or a detail page
                        await self._handle_outcome(visit, await self._await_outcome(visit))
                if entries and isinstance(entries[0], _ItemEntry):
                    await self._take_item(entries[0])
                    entries.popleft()
            except CollectError as error:
                return error

            # After its last item, the page gets its result and counts as visited.
            if entries and not isinstance(entries[0], _ItemEntry):
                self._frontier.set_result(*entries[0])
                entries.popleft()
            if not entries:
                self._visits.popleft()
                self._frontier.visited += 1

            is_full = (
                len(pending.records) + len(pending.rejected) >= context.batch_records
                or pending.size >= context.batch_bytes
            )
            if is_full or time.monotonic() > end:
                break
        return None

    async def _start_visits(self) -> None:
        """Start many at a time, so that one cache lookup serves them all."""
        factor = 2 if self._options.detail else PREFETCH_FACTOR  # each list page starts its own detail pages
        waiting = self._frontier.waiting
        max_visits = factor * self._options.concurrency
        if not waiting or len(self._visits) > max_visits // 2:
            return
        taken = [waiting.popleft() for _ in range(min(len(waiting), max_visits - len(self._visits)))]
        self._visits += await self._schedule_visits(taken)

    async def _schedule_visits(self, urls: Sequence[tuple[str, int]]) -> list[_Visit]:
        """Start to visit these URLs, which come with their depths."""
        cached = await self._load_cached_pages([url for url, _ in urls])
        visits = []
        for url, depth in urls:
            outcome = asyncio.create_task(self._visit_unrecorded_page(url, depth, cached.get(url)))
            visits.append(_Visit(url, depth, cached.get(url), time.monotonic(), outcome))
        return visits

    async def _load_cached_pages(self, urls: Sequence[str]) -> dict[str, WebPage]:
        cached = await self._cache.get("page", [self._cache_prefix + url for url in urls]) if urls else {}
        return {key.removeprefix(self._cache_prefix): _decode_page(data) for key, data in cached.items()}

    async def _visit_unrecorded_page(self, url: str, depth: int, cached_page: WebPage | None) -> VisitOutcome:
        if self._frontier.has_record(url):
            return Dropped("it was recorded as the canonical page of another one")
        outcome = await self._visitor.fetch_page(url, start=not depth, cached_page=cached_page)
        if self._options.detail and isinstance(outcome, WebPage) and not self._is_noindex(outcome):
            await self._start_details(self._list_detail_links(outcome.items), depth + 1)
        return outcome

    def _list_detail_links(self, items: Iterable[Item]) -> list[str]:
        """List the first few detail pages that these items need."""
        links = (item.link for item in items if item.link and not self._recorder.is_known(item))
        links = (link for link in links if link not in self._shared_details)
        return list(itertools.islice(filter(self._scope.has_site, links), MAX_DETAILS))

    async def _start_details(self, urls: Sequence[str], depth: int) -> None:
        cached = await self._load_cached_pages([url for url in urls if url not in self._details])
        for url in urls:
            if url not in self._details:
                outcome = asyncio.create_task(self._visitor.fetch_page(url, start=False, cached_page=cached.get(url)))
                self._details[url] = _Visit(url, depth, cached.get(url), time.monotonic(), outcome)

    async def _take_item(self, entry: _ItemEntry) -> None:
        """Complete an item from its detail page, and add it to the batch as a record, a dead letter or a repetition."""
        item = entry.item
        lost = False
        record = entry.item.fields
        if has_items(self._options):
            record = {"url": item.link or entry.page, **record}

        if self._options.detail and not (item.error or self._recorder.is_known(item)):
            detail = await self._read_detail(entry) if item.link else Permanent("detail.link finds no link in the item")
            if isinstance(detail, dict):
                _merge_detail(record, detail)
            else:
                item = Item(item.fields, item.link, f"its detail page cannot be read: {_describe_failure(detail)}")
                lost = not is_page_gone(detail)

        # A faulty item, such as damaged JSON-LD, has no fields from which to take a key. Only a link could identify it.
        key = None if item.error and not item.link else self._recorder.identify_item(record, entry.page, entry.repeats)
        if key is None or key not in self._frontier.items:
            self._queue_result(self._recorder.add_item(key, record, entry.page, item, lost=lost), record)
        elif entry.repeats[key] > 0 or self._frontier.items[key].page != entry.page:  # else an earlier attempt took it
            self._drop_repeated_item(key, differs=self._recorder.differs_from_recorded(key, record, entry.page, item))
        entry.repeats[key or ""] += 1

    def _queue_result(self, result: Record | Rejected | None, record: Record) -> None:
        """Add the result of `ItemRecorder.add_item` to the next batch."""
        if isinstance(result, Rejected):
            self._pending.rejected.append(result)
        elif result is not None:
            self._pending.records.append(result)
        elif self._options.download:
            self._pending.unsent.append(record)

    def _drop_repeated_item(self, key: str, *, differs: bool) -> None:
        """Leave out an item whose key is taken. Only a key that the task states may leave out other values."""
        if not differs:
            self._doubts.report(as_note("items that the site lists several times were stored once"))
        elif self._options.key:
            reason = "an earlier item has the same key, but other values"
            self._pending.dropped.append(Dropped(reason, example=key, expected=True))
        else:
            (url,) = msgspec.json.decode(key)
            self._doubts.report(
                KEY_COLLISION.attach(
                    f"items with different values share the detail page {url}, which is their default key",
                    "set key in the source to the fields that tell them apart",
                )
            )

    async def _read_detail(self, entry: _ItemEntry) -> Record | Dropped | CollectError:
        """Return the fields of an item's detail page, after its redirects."""
        url = entry.item.link or ""
        is_diverted = False
        if url in self._shared_details:
            return self._shared_details[url]
        if url not in self._details:  # the details that were requested ahead are used up
            waiting = (other.item for other in self._entries if isinstance(other, _ItemEntry))
            await self._start_details(self._list_detail_links(waiting), entry.depth + 1)

        for _ in range(MAX_REDIRECTS + 1):
            if not (url and self._scope.has_site(url)):
                return Permanent(f"{url} is on a site that is not in hosts")
            await self._start_details([url], entry.depth + 1)
            visit = self._details[url]
            page = await self._await_outcome(visit)
            del self._details[url]
            if not isinstance(page, WebPage):
                return page
            if page.kind != "redirect":
                return self._accept_detail(entry, visit, page, is_suspect=is_diverted or page.login)

            url = "".join(page.links)
            # A temporary redirect or a password field (`page.login`) suggests a captcha or a login page.
            is_diverted = is_diverted or page.temporary
            if is_login_url(url):
                return Permanent(f"it redirects to the login page {url.partition('?')[0]}")
            if self._is_way_back(url, entry):
                return Dropped(NOT_FOUND_REASON, example=f"it redirects to {url}")
        return Permanent("it redirects too often")

    def _is_way_back(self, url: str, entry: _ItemEntry) -> bool:
        """Check whether a redirect leads home or back to the list. Many shops do that for a removed product."""
        is_start = url in self._seeds or (url and url == f"{get_origin(url)}/")
        return bool(self._options.items and (is_start or url == entry.page))

    def _accept_detail(
        self, entry: _ItemEntry, visit: _Visit, page: WebPage, *, is_suspect: bool
    ) -> Record | CollectError:
        """Return the fields of a detail page. It counts as visited too, unless it has items of its own."""
        self.tally.count_detail(page)
        self._follow_links(visit, page, only_caches=visit.url not in self._frontier.known)
        if not any(map(has_value, page.detail.values())) and (is_suspect or self._recorder.expects_detail):
            return Permanent(f"no selector of detail finds anything in {visit.url}")
        if not page.items:
            self._frontier.set_result(visit.url, _summarize_page(page))
        self._shared_details[entry.item.link or ""] = page.detail
        return page.detail

    def _is_noindex(self, page: WebPage) -> bool:
        return page.noindex and self._options.robots

    async def _await_outcome(self, visit: _Visit) -> VisitOutcome:
        """Await a visit. Raises Retryable if the site is down, has locked the crawler out, or asks for a long wait."""
        if self._outage is not None and not visit.outcome.done():
            await _cancel_visits([visit])
            return self._outage
        outcome = await visit.outcome

        # An error has `give_up_after` if the server works, but asks the crawler to come back later.
        if isinstance(outcome, Retryable) and outcome.give_up_after is None and self._outage is None:
            outcome = await self._retry_visit(visit, outcome)
        if isinstance(outcome, WebPage):
            self._working_url = self._working_url or visit.url
        if isinstance(outcome, Retryable) and outcome.give_up_after is not None:  # the server asks for a long wait
            raise outcome

        # Without tolerance for lost pages, the finished crawl would be refused, so try again later instead.
        must_read = not self._options.max_lost_pages and was_url_read(self._history.results or {}, visit.url)
        if isinstance(outcome, Retryable) and must_read:
            raise Retryable(f"{outcome}; the last crawl could read it. {suggest_smaller_result()}", code=outcome.code)

        may_be_locked_out = _is_page_refused(outcome) and visit.url not in self._seeds
        if may_be_locked_out and _is_page_refused(await self._visitor.fetch_page(self._seeds[0], start=False)):
            raise Retryable(
                f"{get_site(self._seeds[0])} now refuses its first URL too; raise delay, or check headers",
                code="refused",
            )
        return outcome

    async def _retry_visit(self, visit: _Visit, error: Retryable) -> VisitOutcome:
        """Request a page once more, unless another one fails too: then the whole site is down. Raises `error`."""
        await asyncio.sleep(visit.started + RETRY_DELAY - time.monotonic())
        other_seed = next((url for url in reversed(self._seeds) if url != visit.url), self._seeds[0])
        if not isinstance(await self._visitor.fetch_page(self._working_url or other_seed, start=False), Retryable):
            return await self._visitor.fetch_page(visit.url, start=not visit.depth)

        # None: the last crawl is no longer known.
        earlier = self._history.results
        had_pages = earlier is None or any(was_url_read(earlier, url) for url in earlier)
        has_pages = self._working_url or any(map(self._frontier.has_record, self._frontier.results))
        if had_pages or has_pages or not self._other_shards:
            raise error
        self._outage = Retryable(f"gave up, because the site fails for all pages: {error}", code=error.code)
        return error

    async def _handle_outcome(self, visit: _Visit, outcome: VisitOutcome) -> None:
        """Record what a visit has found, follow its links, and queue its items."""
        url = visit.url
        if not isinstance(outcome, WebPage):
            self._skip_page(url, outcome)
        elif outcome.kind == "redirect":
            self._handle_redirect(visit, outcome)
        elif outcome.kind == "file":
            self._add_file(visit)
        elif outcome.kind != "html":
            self._handle_sitemap(visit, outcome)
        elif self._frontier.is_sitemap(url):
            self._skip_page(url, Dropped("a web page instead of a sitemap", example=url))
        elif self._is_noindex(outcome) and self._has_rows(url, outcome):
            self._handle_noindex_page(visit, outcome)
        elif original := await self._find_canonical_url(visit, outcome):
            self._follow_links(visit, outcome)
            self._pending.dropped.append(Dropped("a duplicate of its canonical page", example=url))
            self._frontier.set_result(url, CrawlResult("duplicate", original))
        else:
            self._add_page(visit, outcome)

    def _has_rows(self, url: str, page: WebPage) -> bool:
        return bool(page.items) if has_items(self._options) else self._visitor.extractor.is_stored(url)

    def _add_file(self, visit: _Visit) -> None:
        """Queue the row of a URL that is itself a file. It is downloaded with its batch."""
        self._entries.append(
            _ItemEntry(visit.url, visit.depth, Item({"url": visit.url, "depth": visit.depth}), Counter())
        )
        self._entries.append((visit.url, CrawlResult("page", f"{hash_value(None)}:{hash_value(visit.url)}")))

    def _handle_noindex_page(self, visit: _Visit, page: WebPage) -> None:
        self._follow_links(visit, page)
        self._pending.dropped.append(Dropped("the page says noindex", example=visit.url))
        if page.items:
            self._context.report(
                as_note("the items of pages that say noindex are left out; robots = false collects them")
            )
        self._frontier.set_result(visit.url, CrawlResult("failed", "the page says noindex"))

    def _handle_redirect(self, visit: _Visit, page: WebPage) -> None:
        url = visit.url
        target = "".join(page.links)
        if self._detect_redirect_loop(url, page.links):
            self._skip_page(url, Dropped("redirect to itself", example=url))
            return
        if is_login_url(target) and not is_login_url(url):
            reason = f"{url} redirects to the login page {target.partition('?')[0]}; check headers, or set exclude"
            self._skip_page(url, Permanent(reason, code="login"))
            return
        if not (target and self._scope.has_site(target)):
            self._skip_page(url, Dropped("redirect to another site", example=target))
        elif self._frontier.is_sitemap(url):
            self._expect_sitemaps(page.links)
        self._follow_links(visit, page)
        self._frontier.set_result(url, CrawlResult("redirect" if page.temporary else "moved", target))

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
        reason = _describe_failure(why)
        result = CrawlResult("gone" if is_page_gone(why) else "failed", reason)
        if isinstance(why, Dropped):
            if url in self._seeds:
                fault = Fault(may_be_local=read_status(why) == 403)  # the site may admit only some addresses
                why = Permanent(f"the crawl cannot start: {reason}; correct urls", code="url", fault=fault)
            elif self._frontier.is_sitemap(url):
                why = Permanent(f"a sitemap of the index cannot be read: {reason}", code="sitemap")
            elif read_status(why) in (401, 403):
                why = Permanent(f"{reason}; check headers, or set exclude", code="refused")

        if isinstance(why, Dropped):
            self._pending.dropped.append(why)
        elif url in self._seeds and len(self._options.urls) == 1:
            raise why
        else:
            self._pending.rejected.append(Rejected(url, str(why), why.code))
        self._frontier.set_result(url, result)

    def _follow_links(self, visit: _Visit, page: WebPage, *, only_caches: bool = False, endless: str = "") -> None:
        """Cache the page, and add its links to the frontier.

        `only_caches`: add no links, as for a detail page that the crawl would not have reached by itself.
        `endless`: the URL of a list that has long had no new items, with 0 for each number. Such links are left out.
        """
        options = self._options
        frontier = self._frontier
        data = msgspec.json.encode(page)
        self._pending.size += len(data)
        # A page is worth caching only with `validators`, the headers that ask whether it has changed.
        if page.validators and page is not visit.cached_page:
            self._pending.changed[self._cache_prefix + visit.url] = data

        depth = visit.depth + 1 if page.kind == "html" else visit.depth  # a redirect or a sitemap adds no level
        is_too_deep = options.depth is not None and depth > options.depth
        if only_caches or is_too_deep or (page.nofollow and options.robots):
            return

        # `include` and `exclude` do not apply to the redirects of a start URL, or to the sitemaps of an index.
        within = self._scope.has_site if depth == 0 and page.kind != "sitemap" else self._scope.has_url
        links = self._select_links(page) if options.follow else page.links
        for url in links:
            if url not in frontier.known and within(url):
                if endless and _NUMBER.sub("0", url) == endless:
                    self._doubts.report_limit(
                        f"a list goes on at {url} after {MAX_BARREN_PAGES} pages without new items",
                        "set depth in the source to the number of pages to follow",
                    )
                    continue
                if len(frontier.known) >= options.page_limit:
                    if options.max_pages is None:
                        self._doubts.report_limit(
                            f"{get_site(self._seeds[0])} has more than {options.page_limit:,} URLs",
                            "set max_pages, or narrow the crawl with follow or exclude",
                        )
                    self._pending.dropped.append(Dropped("links beyond max_pages", example=url))
                    return
                frontier.add(url, depth)

    def _select_links(self, page: WebPage) -> Iterable[str]:
        """Apply `follow`. Selectors cannot choose among the pages of a sitemap."""
        if page.kind == "html":
            links = (url for url in page.links if url not in self._frontier.known)
            return itertools.chain(filter(self._is_followed, links), *page.followed.values())
        if page.kind == "sitemap" and all(map(is_url_pattern, self._options.follow)):
            return (url for url in page.links if self._is_followed(url) or may_be_start(url))
        return page.links

    def _add_page(self, visit: _Visit, page: WebPage) -> None:
        """Follow the links of a page, and queue its items."""
        result = _summarize_page(page)
        if page.unloaded and self._has_served_for_links(visit.url, page):
            result = msgspec.structs.replace(result, filled=(ALL_VALUES,))
        self._follow_links(
            visit, page, endless=self._detect_endless_list(visit.url, result, is_filled=bool(page.items))
        )
        items = page.items if self._visitor.extractor.is_stored(visit.url) else None
        if items is not None and not has_items(self._options):
            links = {"links": page.links} if self._options.links else {}
            items = [Item({"url": visit.url, "depth": visit.depth, **page.fields, **links})]
        self.tally.count_page(visit.url, page, items)
        repeats = Counter[str]()
        self._entries += (_ItemEntry(visit.url, visit.depth, item, repeats) for item in items or ())
        self._entries.append((visit.url, result))

    def _has_served_for_links(self, url: str, page: WebPage) -> bool:
        """Check whether a page that gives no rows leads to some that do. It may also belong to another stream."""
        is_stored = self._visitor.extractor.is_stored
        return not is_stored(url) and (self._visitor.client.crawls > 1 or any(map(is_stored, page.links)))

    def _detect_endless_list(self, url: str, result: CrawlResult, *, is_filled: bool) -> str:
        """Return the URL without its numbers if such pages once had items, and have long had no new ones; else ""."""
        if self._options.depth is not None:  # the task states where a list ends
            return ""
        shape = _NUMBER.sub("0", url)
        digest = result.detail.partition(":")[2]
        if is_filled and digest not in self._lists[shape]:
            self._lists[shape].add(digest)
            self._barren[shape] = 0
        elif shape in self._lists:
            self._barren[shape] += 1
        return shape if self._barren[shape] >= MAX_BARREN_PAGES else ""

    async def _find_canonical_url(self, visit: _Visit, page: WebPage) -> str | None:
        """Return the canonical URL of a page, if the page there has a record that makes this one redundant.

        A canonical link is only a claim: many sites name their home page on every page. So the canonical page is
        requested now, if it has not been visited yet, and the two are compared.
        """
        url = page.canonical
        if not self._options.canonical or url is None or url == visit.url or not self._scope.has_url(url):
            return None
        # Both pages must be ones that give rows. A list page without items has nothing that could be a duplicate.
        is_stored = self._visitor.extractor.is_stored
        has_content = page.items or not has_items(self._options)
        if not (is_stored(url) and has_content and is_stored(visit.url)):
            return None

        earlier_result = self._frontier.results.get(url) or self._originals.get(url)
        if earlier_result is not None and not _is_duplicate_page(visit.url, page, url, earlier_result):
            return None
        if self._frontier.has_record(url):
            return url

        # Its visit may be under way already.
        ahead = next((other for other in self._visits if other.url == url), None)
        ahead = ahead or (await self._schedule_visits([(url, visit.depth)]))[0]
        original = await ahead.outcome
        if not isinstance(original, WebPage) or original.kind != "html" or original.noindex:
            self._originals[url] = CrawlResult("failed")
        elif _is_duplicate_page(visit.url, page, url, _summarize_page(original)):
            self._add_page(ahead, original)
            return url
        else:
            self._originals[url] = _summarize_page(original)
        return None

    async def _flush_batch(self, start: Position) -> Batch:
        pending = self._pending
        self._pending = _PendingBatch()
        pending.rejected += await self._visitor.add_files(pending.records)
        await self._visitor.update_files(pending.unsent)
        size = max(self._visitor.client.bytes, pending.size)
        self._visitor.client.bytes = 0

        await self._cache.put("page", pending.changed, ttl=VALIDATOR_TTL)
        await self._history.log_sent_items(self._recorder.take_sent_items())
        end = await self._frontier.save_position()

        dropped = pending.dropped
        if self._recorder.is_incremental and self._history.items:  # a run without records is no fault then
            dropped = [msgspec.structs.replace(drop, expected=True) for drop in dropped]
        return Batch(
            self._options.stream,
            pending.records,
            start,
            end,
            size,
            pending.rejected,
            dropped,
            schema=self._recorder.schema,
        )


class _TargetCrawl(_Crawl):
    """The crawl of one target. Its start URL may redirect to another site, and each row names that URL."""

    def __init__(self, context: PluginContext, seeds: Sequence[str], visitor: PageFetcher) -> None:
        # A target is read again from its start, so nothing needs its frontier or the pages of the last run.
        super().__init__(msgspec.structs.replace(context, cache=NO_CACHE), seeds, visitor)
        self._start = seeds[0]
        """The start URL, or the last URL to which it has redirected."""
        self._start_redirects = 0

    async def _await_outcome(self, visit: _Visit) -> VisitOutcome:
        if visit.url != self._start:
            return await super()._await_outcome(visit)
        outcome = await visit.outcome
        if isinstance(outcome, WebPage):
            self._working_url = visit.url
        return outcome

    def _handle_redirect(self, visit: _Visit, page: WebPage) -> None:
        if visit.url != self._start:
            super()._handle_redirect(visit, page)
            return
        self._start_redirects += 1
        target = "".join(page.links)
        if not target:
            raise Permanent(f"{visit.url.partition('?')[0]} redirects to no valid URL", code="redirects")
        if target in self._frontier.known or self._start_redirects > MAX_REDIRECTS:
            raise build_loop_error(self._seeds[0].partition("?")[0], MAX_REDIRECTS)

        self._scope = CrawlScope(self._list_sites([*self._seeds, target]), self._options.include, self._options.exclude)
        super()._handle_redirect(visit, page)
        self._start = target

    def _skip_page(self, url: str, why: Dropped | CollectError) -> None:
        if url != self._start:
            super()._skip_page(url, why)
        elif isinstance(why, Dropped):
            raise _explain_unusable_target(url, why)
        else:
            raise why

    async def _find_canonical_url(self, visit: _Visit, page: WebPage) -> str | None:
        """The list has asked for this very page."""
        return None if visit.url == self._start else await super()._find_canonical_url(visit, page)

    async def _flush_batch(self, start: Position) -> Batch:
        batch = await super()._flush_batch(start)
        for letter in batch.rejected:
            if letter.raw == self._start:  # the target is a file, and its download has failed
                raise Retryable(letter.reason, code=letter.code)
        return add_fields(batch, {REQUESTED_URL: self._options.urls[0]})

    def _warn_of_unused_follow(self) -> None:
        """Among many sites, some have no such link."""

    def _check_history(self, context: CollectContext) -> None:
        """A target is read whole in every run."""

    async def _check_selectors(self) -> None:
        """A selector that finds nothing in one page is no fault. The node judges it by the whole list."""

    async def _review_crawl(self) -> list[str]:
        """A target has no earlier crawl to compare with."""
        return []


def _explain_unusable_target(url: str, why: Dropped) -> Permanent:
    shown = url.partition("?")[0]
    if status := read_status(why):
        return Permanent(f"{shown} answers {status}: {why.reason}", code=f"http-{status}")
    if why.reason == NOT_HTML_REASON:
        return Permanent(
            f"{shown} is {why.reason}; to store it, {SetOption('source.download.path', 'files')}", code="url"
        )
    return Permanent(f"{shown}: {why.reason}", code="url")


def _merge_detail(record: Record, detail: Record) -> None:
    """Add the fields of a detail page. They override those of the list, except with null, and except `url`."""
    for name, value in detail.items():
        if name not in record or (value is not None and name != "url"):
            record[name] = value


def _describe_failure(failure: Dropped | CollectError) -> str:
    return f"{failure.reason} ({failure.example})" if isinstance(failure, Dropped) else str(failure)


def _summarize_page(page: WebPage) -> CrawlResult:
    fields = {name: value for name, value in page.fields.items() if name != "title"}
    if page.items or page.detail:
        fields = {"items": page.items, "detail": page.detail}
    return CrawlResult(
        "login" if page.login else "page",
        f"{hash_value(page.fields['title'])}:{hash_value(fields)}",
        unloaded=page.unloaded,
        filled=list_filled_names(page) if page.unloaded else (),
    )


def _is_duplicate_page(url: str, page: WebPage, canonical: str, original: CrawlResult) -> bool:
    """Check whether the fields of both pages are equal. The title may differ if the URLs differ only in the query."""
    own = _summarize_page(page).detail
    if url.partition("?")[0] == canonical.partition("?")[0]:
        own = own[own.index(":") :]
    return original.kind in RECORDED_KINDS and original.detail.endswith(own)


def _is_page_refused(outcome: VisitOutcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == REFUSED_REASON

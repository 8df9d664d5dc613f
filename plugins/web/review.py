"""Judges a finished crawl: whether it may be published, and which items have disappeared from the site."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NoReturn

import msgspec

from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.outcomes import UNAPPLIED_DELETES
from collect_node._plugin.remedies import Phrase
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Permanent, PluginContext
from collect_node.plurals import format_count
from plugins.web.frontier import RECORDED_KINDS, Frontier, ItemState
from plugins.web.history import CrawlHistory
from plugins.web.items import NO_KEY, ItemRecorder, describe_item_selector, hash_value, list_present_items
from plugins.web.losses import (
    CrawlLosses,
    compare_crawls,
    compare_crawls_after_edit,
    list_failed_urls,
    resolve_result_kind,
)
from plugins.web.options import CrawlOptions, has_items
from plugins.web.page import WebPage
from plugins.web.visitor import PageFetcher, is_page_gone

_PREVIEW = Phrase("preview")
MAX_PROBES = 10
"""How many missing pages are requested to see whether a site that has shrunk has really removed them."""


def suggest_smaller_result() -> str:
    return f"To accept a smaller result once, use {Phrase('reset-state')}; to tolerate such losses, set max_lost_pages"


class CrawlReview:
    def __init__(
        self,
        context: PluginContext,
        visitor: PageFetcher,
        frontier: Frontier,
        history: CrawlHistory,
        recorder: ItemRecorder,
    ) -> None:
        self._context = context
        self._visitor = visitor
        self._frontier = frontier
        self._history = history
        self._options: CrawlOptions = context.options
        self._recorder = recorder
        self._vanished = recorder.list_vanished_items()
        self._is_cut_off = len(frontier.known) >= self._options.page_limit
        self._selector = describe_item_selector(visitor.extractor)

    async def find_deleted_items(self, seeds: Sequence[str]) -> list[str]:
        """Return the keys of the items that have certainly disappeared. The frontier keeps the uncertain ones.

        Raises Permanent if the crawl must not replace the last published one.
        """
        problem = (
            self._find_broken_items()
            or self._recorder.find_broken_field(edited=self._history.edited)
            or self._recorder.find_rejected_majority()
        )
        if problem:
            await self._refuse_result(
                f"{problem}. The last result stays. Correct the task with the help of {_PREVIEW}. If the site is "
                f"right, use {Phrase('reset-state')}; a field that no item has any more needs `optional = true`",
                "selector",
            )

        losses = await self._count_lost_pages(seeds)
        listed, unread = await self._probe_unlinked_pages(losses)
        if losses.count > self._options.max_lost_pages:
            url, reason = next(iter(losses.reasons.items()))
            what = "the last result has" if self._history.results else "the last result may have"
            await self._refuse_result(
                f"the crawl could not read {format_count(losses.count, 'page')} that {what}, so that result stays; "
                f"for example {url}: {reason}. Crawl again {Phrase('new-run')}. {suggest_smaller_result()}",
                "lost-pages",
            )
        self._warn_of_unused_types()

        uncertain = listed | unread
        if losses.count or self._is_cut_off:  # any vanished item may be on a page that was not read
            uncertain |= self._vanished.keys()
        else:
            uncertain |= self._list_unreadable_items()
        for key in sorted(uncertain):
            self._frontier.set_item(key, msgspec.structs.replace(self._vanished[key], status="missed"))
        if uncertain and self._options.report_deleted:
            self._report_held_deletes(uncertain, uncertain - listed - self._list_tolerated_items(unread))
        return [key for key in self._vanished if key not in uncertain] if self._options.report_deleted else []

    def _list_tolerated_items(self, unread: set[str]) -> set[str]:
        """List the vanished items whose own pages have failed, if the task tolerates that with `max_lost_pages`.

        Nothing suggests that they were deleted. `unread`: the items whose unlinked pages have failed.
        """
        if not self._options.max_lost_pages:
            return set()
        failed = self._list_failed_pages()
        return unread | {key for key, state in self._vanished.items() if {state.page, state.link} & failed}

    def _list_failed_pages(self) -> set[str]:
        return {url for url, result in self._frontier.results.items() if result.kind in ("failed", "redirect")}

    def _report_held_deletes(self, uncertain: set[str], likely: set[str]) -> None:
        """Report the items that stay. It is a gap if some are `likely` to be deleted, and otherwise a note."""
        keys = likely or uncertain
        problem = (
            f"not reported as deleted, because the crawl may be incomplete: {format_count(len(keys), 'item')} that it "
            f"did not find, for example on {self._vanished[min(keys)].page}"
        )
        remedy = "raise max_pages" if self._is_cut_off else "the next crawl that can read all pages reports them"
        self._visitor.doubts.report(UNAPPLIED_DELETES.attach(problem, remedy) if likely else as_note(problem))

    async def _refuse_result(self, problem: str, code: str) -> NoReturn:
        await self._context.alert(problem, recurring=True)
        raise Permanent(problem, code=code)

    def _find_broken_items(self) -> str:
        """Describe the fault if most items have vanished from pages that can still be read."""
        if not (self._selector or self._options.store):  # each page gives a row, so nothing selects items
            return ""
        results = self._frontier.results
        before = list_present_items(self._history.items)
        # Items that are "missed" or "deleted" are carried over from an earlier crawl, and were not found by this one.
        now = [state for state in self._frontier.items.values() if state.status not in ("missed", "deleted")]
        filled = {state.page for state in now}
        emptied = [
            state.page
            for state in before
            if state.page not in filled and resolve_result_kind(results, state.page) in RECORDED_KINDS
        ]
        is_halved = 2 * len(now) < len(before)
        # After an edit of the task, fewer items may be intended. Only finding none at all is a fault then.
        has_lost_most = is_halved and 2 * len(emptied) > len(before) and not self._history.edited
        if not (has_lost_most or (emptied and not now)):
            return ""
        counts = f"{format_count(len(now), 'item')} instead of {len(before):,}"
        return f"{self._describe_selector()} finds nothing on {emptied[0]}, and the crawl has {counts}"

    def _describe_selector(self) -> str:
        if self._selector is None:
            return f"store = {self._options.store}"
        return f"the selector {self._selector.name} = {self._selector.selector!r}"

    def _warn_of_unused_types(self) -> None:
        if names := self._recorder.list_unused_types():
            stream = f"{self._options.stream}: " if self._options.stream else ""
            self._context.report(
                as_warning(f"{stream}types names {', '.join(names)}, which no row has; see {_PREVIEW}")
            )

    async def _count_lost_pages(self, seeds: Sequence[str]) -> CrawlLosses:
        before = self._history.results
        now = self._frontier.results
        allowed = self._options.max_lost_pages
        if before is None:
            losses = list_failed_urls(now)
        elif self._history.edited:
            losses = compare_crawls_after_edit(before, now, seeds)
        else:
            losses = compare_crawls(before, now)

        lost = dict.fromkeys(self._recorder.list_lost_details(), "this detail page gives no fields now")
        lost |= dict.fromkeys(self._list_replaced_lists(), "it has another title now, and no items")
        if lost:
            losses.reasons = lost | losses.reasons
            losses.count = max(losses.count, len(losses.reasons))

        # The site has shrunk by half without an error. A sample shows whether the missing pages are really gone.
        if losses.count <= allowed and losses.halved and len(losses.missing) > allowed:
            for url in losses.missing[:: -(-len(losses.missing) // MAX_PROBES)]:
                if not is_page_gone(await self._visitor.fetch_page(url, start=False)):
                    losses.reasons[url] = "it has no row now, and less than half as many pages as before have one"
                    losses.count = len(losses.missing)
                    break
        return losses

    def _list_replaced_lists(self) -> list[str]:
        """List the pages that seem to show an error with status 200. A list that is merely empty keeps its title."""
        before = self._history.results or {}
        now = self._frontier.results
        if self._history.edited or not (self._options.items or self._options.table):
            return []

        empty = f":{hash_value({})}"  # ends the detail of a page without items; the digest of the title precedes it
        replaced = []
        for url in dict.fromkeys(state.page for state in list_present_items(self._vanished)):
            if url not in before or url not in now:
                continue
            is_empty = now[url].kind in RECORDED_KINDS and now[url].detail.endswith(empty)
            if is_empty and not before[url].detail.startswith(now[url].detail.removesuffix(empty)):
                replaced.append(url)
        return replaced

    async def _probe_unlinked_pages(self, losses: CrawlLosses) -> tuple[set[str], set[str]]:
        """Request the pages of vanished items that the crawl did not reach.

        A list page that still has its items is lost: the link to the next page has probably changed.

        Returns:
            The items that still exist, and those whose pages cannot be read.

        """
        is_list = bool(self._options.items or self._options.table)
        # Probing cannot change the outcome if the crawl has reached `max_pages`, or fails anyway. After an edit of the
        # task, the crawl may leave out pages on purpose.
        is_decided = self._is_cut_off or self._history.edited or losses.count > self._options.max_lost_pages
        if is_decided or not (is_list or self._options.report_deleted):
            return set(), set()

        by_page: defaultdict[str, dict[str, ItemState]] = defaultdict(dict)
        for key, state in self._vanished.items():
            if state.page not in self._frontier.results:
                by_page[state.page][key] = state

        existing = set[str]()
        unread = set[str]()
        for urls in chunk_by_count(list(by_page), self._options.concurrency):
            outcomes = await asyncio.gather(*(self._visitor.fetch_page(url, start=False) for url in urls))
            for url, outcome in zip(urls, outcomes, strict=True):
                if not isinstance(outcome, WebPage):
                    if not is_page_gone(outcome):
                        unread.update(by_page[url])
                elif outcome.kind == "html":
                    listed = self._list_remaining_items(url, outcome, by_page[url])
                    existing.update(listed)
                    # An item without a status had a record in the last crawl; others were rejected or missed then.
                    if is_list and any(not by_page[url][key].status for key in listed):
                        losses.reasons[url] = "it still has items, but no link that the task follows leads there"
        losses.count = max(losses.count, len(losses.reasons))
        return existing, unread

    def _list_remaining_items(self, url: str, page: WebPage, earlier: dict[str, ItemState]) -> list[str]:
        if not has_items(self._options):
            return list(earlier)
        repeats = Counter[str]()
        names = {
            item.link or self._recorder.identify_item({"url": url, **item.fields}, url, repeats) for item in page.items
        }
        return [key for key, state in earlier.items() if (state.link or key) in names]

    def _list_unreadable_items(self) -> set[str]:
        """List the vanished items that a failed page, or a dead letter without a key, may stand for."""
        keyless = {
            key: state.link or state.page for key, state in self._frontier.items.items() if key.startswith(NO_KEY)
        }
        failed = self._list_failed_pages()
        places = failed | set(keyless.values())
        new_places = failed | {place for key, place in keyless.items() if key not in self._history.items}

        unreadable = set()
        for key, state in self._vanished.items():
            # A keyless dead letter that the last crawl had too cannot be an item that the last crawl found beside it.
            # It may be one that was "missed" already then.
            pages = places if state.status == "missed" else new_places
            if state.link in places or state.page in pages:
                unreadable.add(key)
        return unreadable

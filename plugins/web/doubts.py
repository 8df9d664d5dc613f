"""Decides whether a crawl has evidence that rows or values are missing; see `collect_node._plugin.outcomes`.

A failed request of a script is no evidence by itself, because most sites have trackers and probes that fail on every
page. It is evidence if the pages on which it fails all lack a value that the task selects.

A selector without a match is judged for the whole task. It passes if it matches on another site of the run, or if it
has matched in an earlier run.
"""

import re
from collections import defaultdict
from collections.abc import Mapping

import msgspec

from collect_node._plugin.notices import NoticeText, as_note, as_warning
from collect_node._plugin.outcomes import (
    CRAWL_LIMIT,
    INCOMPLETE_PAGE,
    REPEATED_ITEMS,
    UNAPPLIED_DELETES,
    UNMATCHED_SELECTOR,
)
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import CollectContext, PluginContext
from plugins.web.extraction import Extractor
from plugins.web.frontier import RECORDED_KINDS, CrawlResult, Frontier
from plugins.web.history import CrawlHistory
from plugins.web.items import ItemStates, describe_item_selector, has_value
from plugins.web.options import CrawlOptions, has_items, is_url_pattern
from plugins.web.page import WebPage

ALL_VALUES = "*"
"""In `CrawlResult.filled`: the page has all that the crawl needs from it."""
_ITEMS = "items"
_DETAIL = "detail"
_FOLLOW = "\tfollow"
"""Stands for `follow` among the names of fields, which have no tab."""
_NUMBER = re.compile(r"\d+")


class CrawlDoubts:
    """Reports the doubts and gaps of one shard. A preview only warns, because it must show what the selectors find."""

    def __init__(self, context: PluginContext, *, is_preview: bool) -> None:
        self._context = context
        self._options: CrawlOptions = context.options
        self._is_preview = is_preview
        self._prefix = f"{self._options.stream}: " if self._options.stream else ""
        self._accepted = set[str]()
        """Identifies the notices that have not stopped the crawl. Further links or items would repeat them."""

    def report(self, text: NoticeText) -> None:
        """Apply the effect of a notice. Raises Doubt."""
        topic = f"{text.notice.kind} {text.remedy or text}"
        if topic not in self._accepted:
            named = text.add_prefix(self._prefix)
            only_warns = self._is_preview and text.notice.effect != "note"
            self._context.report(as_warning(named) if only_warns else named)
            self._accepted.add(topic)

    def report_limit(self, problem: str, remedy: str) -> None:
        """Report a limit that the task does not state. If the run only adds rows, stopping it would save none."""
        if self._context.internal.replaces_rows:
            self.report(CRAWL_LIMIT.attach(problem, remedy))
        else:
            self.report(msgspec.structs.replace(CRAWL_LIMIT, effect="gap").attach(problem, remedy))

    def check_history(self, history: CrawlHistory, run: CollectContext) -> None:
        """Report an incremental crawl that cannot tell what has changed. Call it before the first batch."""
        if history.results is not None or run.request.mode != "incremental" or self._context.internal.replaces_rows:
            return
        problem = "the last crawl is no longer known"
        remedy = str(self._context.refresh)
        # After an edit of the task, the sink is meant to get every item again.
        if run.request.all_sinks_upsert or history.edited:
            self.report(as_note(f"{problem}, so every item was collected again"))
        else:
            self.report(REPEATED_ITEMS.attach(f"{problem}, and all its items would be added again", remedy))
        if self._options.report_deleted:
            self.report(UNAPPLIED_DELETES.attach(f"{problem}, so items that have disappeared since then stay", remedy))

    def check_rendered_pages(self, results: Mapping[str, CrawlResult], extractor: Extractor) -> None:
        """Report a request that the browser could not load, unless its pages have the values nevertheless."""
        filled = defaultdict[str, set[str]](set)
        examples: dict[str, tuple[str, str]] = {}
        for url, result in results.items():
            for failure in result.unloaded:
                kind = _NUMBER.sub("0", failure)
                filled[kind].update(result.filled)
                examples.setdefault(kind, (url, failure))

        expected = _list_expected_names(extractor)
        for kind, names in filled.items():
            # A page is either a list or a detail page. It is judged as the one of which it has more values.
            nearest = max(expected, key=lambda wanted: (wanted <= names, len(wanted & names)))
            if ALL_VALUES not in names and (missing := sorted(nearest - names)):
                url, failure = examples[kind]
                self.report(
                    INCOMPLETE_PAGE.attach(
                        f"{url} has no {', '.join(missing)}, and the browser cannot load its data: {failure}",
                        f"remove the cause, and crawl again {Phrase('new-run')}. If the page is right, give the "
                        "field `optional = true`, or leave the page out of render",
                    )
                )

    async def check_selectors(
        self, frontier: Frontier, history: CrawlHistory, extractor: Extractor, *, has_followed: bool
    ) -> None:
        """Report the selectors that find nothing in any page of the task. `has_followed`: `follow` has a match."""
        selectors = _describe_selectors(extractor)
        if not selectors:
            return
        matched = _select_matched(selectors, frontier.items)
        if has_followed and _FOLLOW in selectors:
            matched.add(selectors[_FOLLOW])
        has_pages = any(result.kind in RECORDED_KINDS for result in frontier.results.values())
        known = await history.share_matches(list(selectors.values()), matched, has_pages=has_pages)
        if known is None:  # the last site to finish judges for all
            return
        if not history.edited:
            known |= _select_matched(selectors, history.items)

        unmatched = [text for text in selectors.values() if text not in known]
        # Without items, or without the pages that give rows, no field can have a value.
        if unmatched and unmatched[0] in (selectors.get(""), selectors.get(_FOLLOW)):
            self.report(_describe_unmatched_selector(unmatched[0], is_field=False))
        elif unmatched:
            self.report(_describe_unmatched_selector(", ".join(unmatched), is_field=True))


def _describe_unmatched_selector(selector: str, *, is_field: bool) -> NoticeText:
    remedy = f"correct it with the help of {Phrase('preview')}"
    if is_field:
        remedy += ", or give the field `optional = true`"
    return UNMATCHED_SELECTOR.attach(f"the selector {selector} finds nothing in any page", remedy)


def _describe_selectors(extractor: Extractor) -> dict[str, str]:
    """Map each field that needs a value to the text of its selector. "" comes first, and stands for the items."""
    options = extractor.options
    texts = {}
    if (items := describe_item_selector(extractor)) is not None:
        texts[""] = f"{items.name} = {items.selector!r}"
    elif options.store:
        texts[""] = f"store = {options.store}"
    elif _selects_rows_by_follow(options):
        texts[_FOLLOW] = f"follow = {options.follow}"

    selectors = {**extractor.fields, **extractor.detail_fields}
    for name, parts in selectors.items():
        if not parts[0].optional:
            texts[name] = f"{name} = {', '.join(map(str, parts))!r}"
    return texts


def _selects_rows_by_follow(options: CrawlOptions) -> bool:
    """Check whether the paths in `follow` choose the pages that become rows. A link such as `a.next` may be absent."""
    may_go_on = options.depth != 0 and len(options.urls) < options.page_limit
    return bool(options.follow) and all(map(is_url_pattern, options.follow)) and may_go_on and not has_items(options)


def _select_matched(selectors: Mapping[str, str], items: ItemStates) -> set[str]:
    names = {name for filled in {state.filled for state in items.values()} for name in filled.split("\t")}
    return {text for name, text in selectors.items() if name in names or (items and not name)}


def _list_expected_names(extractor: Extractor) -> list[set[str]]:
    """List the values that a complete page has, and those of a complete detail page if the task reads such pages."""
    page = {name for name, parts in extractor.fields.items() if not parts[0].optional}
    if has_items(extractor.options):
        page.add(_ITEMS)
    if not extractor.options.detail:
        return [page]
    detail = {f"{_DETAIL}.{name}" for name, parts in extractor.detail_fields.items() if not parts[0].optional}
    return [page, {_DETAIL, *detail}]


def list_filled_names(page: WebPage) -> tuple[str, ...]:
    """List the values that a page has, for `CrawlResult.filled`."""
    records = [page.fields, *(item.fields for item in page.items)]
    names = {name for record in records for name, value in record.items() if has_value(value)}
    if page.items:
        names.add(_ITEMS)
    if detail := [f"{_DETAIL}.{name}" for name, value in page.detail.items() if has_value(value)]:
        names.update(detail, [_DETAIL])
    return tuple(sorted(names))

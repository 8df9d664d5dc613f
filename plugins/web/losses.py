"""Decides whether a crawl has lost pages that the last published crawl could read.

One crawl alone cannot tell an outage from the normal state of a site: most sites have a dead link, a page behind a
login, and a folder that robots.txt forbids. So each crawl is compared with the last one that was published. A page that
answers 404 or 410, or that nothing links to any more, was removed from the site. A page that is still there but can no
longer be read is lost, and the crawl must not replace the result that has it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

import msgspec

from plugins.http.redirects import MAX_REDIRECTS
from plugins.web.frontier import RECORDED_KINDS, CrawlResult

CrawlResults = Mapping[str, CrawlResult]
"""URL -> what a crawl found there."""


class CrawlLosses(msgspec.Struct):
    """What a crawl lacks.

    `reasons`: URL -> why it is lost. `missing`: earlier pages that have no record now, and did not answer 404 or 410.
    `count`: the lost pages, including those that only a lost page links to. `halved`: less than half as many pages as
    before were read.
    """

    reasons: dict[str, str]
    missing: list[str]
    count: int = 0
    halved: bool = False


def _resolve_url(results: CrawlResults, url: str) -> CrawlResult | None:
    """Return the result of the URL to which redirects and canonical links lead, or None if it was not visited."""
    result = results.get(url)
    for _ in range(4 * MAX_REDIRECTS):
        if result is None or result.kind not in ("moved", "redirect", "duplicate"):
            break
        result = results.get(result.detail)
    return result


def resolve_result_kind(results: CrawlResults, url: str) -> str | None:
    result = _resolve_url(results, url)
    return None if result is None else result.kind


def was_url_read(results: CrawlResults, url: str) -> bool:
    """Check whether the URL led to a record or to a sitemap."""
    return resolve_result_kind(results, url) in (*RECORDED_KINDS, "sitemap")


def list_failed_urls(results: CrawlResults) -> CrawlLosses:
    """List the losses of a crawl that cannot be compared with the last one: every URL that failed may be lost."""
    reasons = {}
    for url, result in results.items():
        if result.kind == "failed" or (result.kind == "gone" and result.sitemap):
            reasons[url] = result.detail
    return CrawlLosses(reasons, [], len(reasons))


def compare_crawls(before: CrawlResults, current: CrawlResults) -> CrawlLosses:
    """List what a crawl has lost, compared with the last published one."""
    # `RECORDED_KINDS` are the results that were read as pages. A page that is "gone" was removed, not lost.
    pages = [
        url for url, old in before.items() if old.kind in RECORDED_KINDS and resolve_result_kind(current, url) != "gone"
    ]
    missing = [url for url in pages if url not in current or current[url].kind not in RECORDED_KINDS]

    reasons = {url: reason for url in before if (reason := _explain_lost_page(before, current, url))}
    reasons |= _find_replaced_pages(before, current)
    read = sum(result.kind in RECORDED_KINDS for result in current.values())
    count = max(len(reasons), len(pages) - read) if reasons else 0

    # The pages that only a broken sitemap names are missing without any reason of their own.
    broken = _find_broken_sitemaps(before, current) if missing else {}
    if broken:
        reasons = broken | reasons
        count = max(count, len(missing))
    return CrawlLosses(reasons, missing, count, halved=2 * read < len(pages))


def compare_crawls_after_edit(before: CrawlResults, current: CrawlResults, seeds: Iterable[str]) -> CrawlLosses:
    """Compare with a crawl that may have had other options.

    The fields may be different ones, so only titles are compared. The new options may reach fewer pages on purpose, so
    a much smaller result is suspicious only if a start page has changed too.
    """
    before = _reduce_details_to_titles(before)
    current = _reduce_details_to_titles(current)
    losses = compare_crawls(before, current)
    starts = ((_resolve_url(before, url), _resolve_url(current, url)) for url in seeds)
    losses.halved &= any(old is not None and old != new for old, new in starts)
    return losses


def _reduce_details_to_titles(results: CrawlResults) -> CrawlResults:
    return {
        url: CrawlResult(result.kind, result.detail.partition(":")[0]) if result.kind in RECORDED_KINDS else result
        for url, result in results.items()
    }


def _explain_lost_page(before: CrawlResults, current: CrawlResults, url: str) -> str:
    """Return why the page to which this URL led is lost; "" if it is not."""
    # `detail` is the reason of a failure, the target of a redirect, or else a digest of the page's content.
    old = _resolve_url(before, url)
    new = _resolve_url(current, url)
    if old is None or old.kind not in RECORDED_KINDS or url not in current:
        return ""
    if new is not None and new.kind == "failed":
        return new.detail
    if new is not None and (new.kind == "gone" or new.detail == old.detail):
        return ""
    if new is not None and new.kind == "login" and old.kind != "login":
        return "it now asks for a password"
    if current[url].kind == "redirect" and before[url].kind in RECORDED_KINDS:
        return f"it now redirects temporarily to {current[url].detail.partition('?')[0]}"
    return ""


def _find_replaced_pages(before: CrawlResults, current: CrawlResults) -> dict[str, str]:
    """Find pages that were different and now have the same new content, such as a captcha or a maintenance notice."""
    # The `detail` of a page is a digest of its title and its fields.
    known = {result.detail for result in before.values() if result.kind in RECORDED_KINDS}
    changed = defaultdict(list)
    for url, result in current.items():
        was_recorded = url in before and before[url].kind in RECORDED_KINDS
        if was_recorded and result.kind in RECORDED_KINDS and result.detail not in known:
            changed[result.detail].append(url)

    reasons: dict[str, str] = {}
    for urls in changed.values():
        if len({before[url].detail for url in urls}) > 1:
            reasons |= dict.fromkeys(urls, f"it is one of {len(urls)} pages that now have the same title and fields")
    return reasons


def _find_broken_sitemaps(before: CrawlResults, current: CrawlResults) -> dict[str, str]:
    """Find the sitemaps that cannot be read, except those that could not be read in the last crawl either."""
    reasons = {}
    for url, result in current.items():
        is_expected = _is_sitemap(before, url) if url in before else result.sitemap
        if is_expected and not _is_sitemap(current, url):
            reasons[url] = result.detail if result.kind in ("gone", "failed") else "it does not lead to a sitemap"
    return reasons


def _is_sitemap(results: CrawlResults, url: str) -> bool:
    return resolve_result_kind(results, url) == "sitemap"

"""Removes session and tracking parameters from the links of a page, before anything is extracted from it.

Names that never select content, such as `utm_source` and `PHPSESSID`, are removed by `urls.normalize_url`. A name such
as `sid` or `session_id` may also identify a story, or a talk of a conference. It is taken for a session unless its
value is a short number, or the page has links that differ in nothing else. The run then has a warning that says so.
"""

import fnmatch
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from collect_node._plugin.notices import NoticeText, as_warning
from plugins.web.options import CrawlOptions

_SESSION_NAME = "sid|sess|session|sess(?:ion)?[_-]?(?:id|key|token)"
_LINK = re.compile(r"""(?<=href=)(["']?[^"'?<>\s]*)\?((?:&#\w+;|[^"'#<>\s])*)""", re.IGNORECASE)
_SEPARATOR = re.compile("&(?:amp;|#0*38;|#x0*26;|(?!#))")
_SHORT_NUMBER = re.compile(r"\d{0,9}")


class ParameterFilter:
    """Removes session and tracking parameters from links.

    `report` gets a warning for each name that is taken for a session.
    """

    def __init__(self, options: CrawlOptions, report: Callable[[NoticeText], None]) -> None:
        self._ignored = options.ignore_parameters
        self._kept = options.keep_parameters
        self._report = report
        given = (re.escape(name).replace(r"\*", r"[^=&\s]{0,64}") for name in self._ignored)
        self._find_name = re.compile(f"[?&;](?:{'|'.join([_SESSION_NAME, *given])})=".encode(), re.IGNORECASE).search

    def clean_page(self, body: bytes, cookies: Callable[[], Iterable[str]]) -> bytes:
        """Return the page without such parameters in its links. `cookies` lists values that identify the session."""
        if b"?" not in body or not self._find_name(body):
            return body
        text = body.decode("latin-1")
        names = self._choose_names(_LINK.findall(text), set(cookies()))
        cleaned = _LINK.sub(lambda link: _remove_parameters(link[1], link[2], names, "&amp;"), text)
        return cleaned.encode("latin-1") if names else body

    def clean_url(self, url: str, cookies: Iterable[str]) -> str:
        """Do the same for the target of a redirect, or an entry of a sitemap."""
        path, _, query = url.partition("?")
        names = self._choose_names([(path, query)], set(cookies))
        return _remove_parameters(path, query, names, "&") if names else url

    def _choose_names(self, links: Sequence[tuple[str, str]], cookies: set[str]) -> set[str]:
        """Choose the parameters to remove from these links, each a path and a query."""
        ignored = set[str]()
        values = defaultdict[tuple[str, str], set[str]](set)
        for path, query in links:
            for name, _, value in (part.partition("=") for part in _SEPARATOR.split(query)):
                if _matches_name(name, self._ignored):
                    ignored.add(name)
                elif re.fullmatch(_SESSION_NAME, name, re.IGNORECASE) and not _matches_name(name, self._kept):
                    values[name, _remove_parameters(path, query, {name}, "&")].add(value)

        # A parameter selects content if links differ only in it, or if it is a short number that no cookie has.
        content = set()
        for (name, _), seen in values.items():
            if len(seen) > 1 or any(_SHORT_NUMBER.fullmatch(value) for value in seen - cookies):
                content.add(name)

        sessions = {name for name, _ in values} - content
        for name in sorted(sessions):
            self._report(
                as_warning(
                    f"the parameter {name} was removed from links as a session id; confirm that with "
                    f'ignore_parameters = ["{name}"], or prevent it with keep_parameters = ["{name}"]'
                )
            )
        return ignored | sessions


def _matches_name(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(name.lower(), pattern.lower()) for pattern in patterns)


def _remove_parameters(path: str, query: str, names: set[str], separator: str) -> str:
    parts = _SEPARATOR.split(query)
    others = [part for part in parts if part.partition("=")[0] not in names]
    if others == parts:
        return f"{path}?{query}"
    kept = separator.join(others)
    return f"{path}?{kept}" if kept or not path.strip("\"'") else path

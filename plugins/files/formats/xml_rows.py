"""Decides which element of an XML document makes a row, if the option `records` does not name it.

The rows are the outermost element that repeats. That can be wrong: on a quiet day, a bank statement has two balances
and only one booking. So the other elements that have the shape of a record are judged too:

- Headers and footers, which are known by their names, are never rows. Nor is anything else in a feed or a sitemap.
- Another list stops the run, unless there are many rows and that list is shorter.
- If there are few rows, a single element stops the run if it follows a row, has a field in common with the rows, has
  an amount of its own, or encloses the rows and has an id.
- A note names all others.
"""

import collections
import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from collect_node.plugin import Permanent

MAX_REPORTED_NAMES = 20
FEW_ROWS = 10
"""Up to this many equal elements may be details of a document, such as its balances or addresses, and not its rows."""
MAX_TALLIED_PATHS = 1000
"""Limits the memory for a document whose element names are data."""
_FORMAT_ROWS = {"channel": "item", "rdf": "item", "feed": "entry", "urlset": "url", "sitemapindex": "sitemap"}
"""The parent of the rows and their name in RSS 2, RSS 1, Atom and sitemaps."""
_FORMAT_ROOT = re.compile(r"rss|\{http://www\.w3\.org/2005/Atom\}feed|(\{.*\})?(urlset|sitemapindex)")
_HEADER = re.compile(r".*(header|hdr|footer|trailer)", re.IGNORECASE)
_METADATA = re.compile(
    rf"{_HEADER.pattern}|.*(summary|smry|totals?|meta|meta[_-]?data)"
    r"|(file|export|report|document|message|page|request|response|result)?[_-]?"
    r"(head|foot|info|information|status|statistics|stats|count|paging|pagination|links?|next|parameters|params"
    r"|properties|settings|schema|signature|generator|generated|created|source|sender|receiver|recipient)",
    re.IGNORECASE,
)
_CELLS = frozenset({"field", "column", "col", "cell", "value"})
"""Such an element with the attribute `name` is a field of its parent, as in a dump of MySQL."""
_ID = re.compile(r"(?:^|[_-])(?:id|Id|ID)$|[a-z](?:Id|ID)$")
_AMOUNT = re.compile(r"(?:amount|amt|betrag|montant|importe)$", re.IGNORECASE)
_COMMON_FIELDS = frozenset({"id", "name", "title", "description", "type", "code", "date", "url", "link", "version"})
"""Things of any kind have these fields, so they do not show that two elements are alike."""

Element = Any
"""An element of lxml."""


class ElementTally:
    """Counts the rows of a document, and by path the elements outside them that have the shape of a record."""

    def __init__(self) -> None:
        self.rows = 0
        self.others = collections.Counter[str]()

    def add_element(self, path: str, element: Element) -> None:
        if _is_like_record(element) and (path in self.others or len(self.others) < MAX_TALLIED_PATHS):
            self.others[path] += 1


class RowChoice(msgspec.Struct, frozen=True):
    """The element that was detected as the rows of a document.

    Attributes:
        path: Its whole path; empty if the document has no rows.
        note: Tells the user about other elements that might be meant; empty if there are none.
        is_certain: The format of the document defines its rows.

    """

    path: str
    note: str = ""
    is_certain: bool = False

    def check_lists(self, tally: ElementTally, name: str) -> None:
        """Raise Permanent if another element repeats that could be the rows. `name`: that of the file."""
        if self.is_certain:
            return
        lists = [path for path, count in tally.others.items() if count > 1 and _may_be_rows(path, self.path)]
        rivals = [
            path
            for path in lists
            if tally.rows <= max(FEW_ROWS, tally.others[path]) or path.count("/") <= self.path.count("/")
        ]
        if rivals:
            raise _build_unclear_error(name, [self.path, *_keep_outermost(rivals)])


def get_local_name(tag: str) -> str:
    return tag.rpartition("}")[2]


def choose_rows(root: Element, name: str) -> RowChoice:
    """Detect the rows from the beginning of a document. Raises Permanent if it is not clear which they are.

    Args:
        root: The root element, with as much of its content as has been read.
        name: The name of the file, for errors.

    """
    if get_local_name(root.tag).lower() == "html":
        raise Permanent(f"{name}: this is a web page; perhaps the address asks for a login now", code="format")

    level = [root]
    while level:
        candidates = dict.fromkeys(path for parent in level for path in _list_record_candidates(parent))
        if len(candidates) > 1:
            raise _build_unclear_error(name, candidates)
        if candidates:
            return _judge_choice(root, next(iter(candidates)), name)
        level = [child for parent in level for child in parent]
    return _choose_single_row(root)


def _list_record_candidates(parent: Element) -> list[str]:
    """List the paths of the children that repeat, or that the parent is named after, as `order` in `orders`."""
    if path := _find_format_rows(parent):
        return [path]

    # Among other elements, one with only a text is a field and not a record.
    counts = collections.Counter(child.tag for child in parent)
    children = {child.tag: child for child in parent if len(child) or child.attrib or len(counts) == 1}
    return [
        _format_path(child)
        for tag, child in children.items()
        if _is_named_item(child) or (counts[tag] > 1 and not _is_cell(child))
    ]


def _is_cell(element: Element) -> bool:
    has_row = element.getparent().getparent() is not None
    return has_row and not len(element) and "name" in element.attrib and get_local_name(element.tag).lower() in _CELLS


def _find_format_rows(parent: Element) -> str:
    """Return the path of the rows if their parent is that of a feed or a sitemap, which may be empty; otherwise ""."""
    known = _FORMAT_ROWS.get(get_local_name(parent.tag).lower())
    if known is None:
        return ""
    for child in parent:
        if get_local_name(child.tag).lower() == known:
            return _format_path(child)
    # A list of products may be called `feed` too.
    return f"{_format_path(parent)}/{known}" if _FORMAT_ROOT.fullmatch(parent.getroottree().getroot().tag) else ""


def _is_named_item(element: Element) -> bool:
    """Check whether the parent of an element is named after it, as `orders` is after `order`."""
    name = get_local_name(element.tag).lower()
    plural = get_local_name(element.getparent().tag).lower()
    return plural in (f"{name}s", f"{name}es", f"{name[:-1]}ies", f"{name}list")


def _choose_single_row(root: Element) -> RowChoice:
    """Choose the row of a document in which nothing repeats: the innermost element that wraps all else."""
    only = root
    while len(only) == 1 and (len(only[0]) or only[0].attrib) and not _is_header(only[0]):
        only = only[0]

    # A root without children is an empty document, and a header alone is an empty export.
    has_only_headers = all(_is_header(child) or _is_empty(child) for child in only)
    if (only is root and not len(root)) or (has_only_headers and any(map(_is_header, only))):
        return RowChoice("")

    path = _format_path(only)
    parts = [_format_path(child) for child in only if len(child) and not _is_metadata(child.tag)]
    return RowChoice(path, _describe_choice(path, parts))


def _judge_choice(root: Element, path: str, name: str) -> RowChoice:
    """Compare the rows at `path` with the other elements. Raises Permanent if one of those could be the rows."""
    elements = list(_walk_elements(root, "", path))
    rows = [element for own, element in elements if own == path]
    if not rows or _find_format_rows(rows[0].getparent()):
        return RowChoice(path, is_certain=True)

    tally = ElementTally()
    tally.rows = len(rows)
    for own, element in elements:
        if own != path:
            tally.add_element(own, element)
    RowChoice(path).check_lists(tally, name)

    others = dict(_judge_single_elements(elements, path, rows[0]))
    rivals = [own for own, is_rival in others.items() if is_rival]
    if rivals and (len(rows) <= FEW_ROWS or any(map(_is_metadata, path.split("/")[2:-1]))):
        raise _build_unclear_error(name, [path, *rivals])
    return RowChoice(path, _describe_choice(path, others))


def _walk_elements(element: Element, parent_path: str, rows: str) -> Iterator[tuple[str, Element]]:
    """Yield the elements with their paths in the order of the document, but nothing inside the rows."""
    path = f"{parent_path}/{get_local_name(element.tag)}"
    yield path, element
    if path != rows:
        for child in element:
            yield from _walk_elements(child, path, rows)


def _judge_single_elements(elements: list[tuple[str, Element]], rows: str, row: Element) -> Iterator[tuple[str, bool]]:
    """Yield the path of each other element that may be meant, and whether something shows that it could be the rows.

    Args:
        elements: The result of `_walk_elements`.
        rows: The path of the rows.
        row: The first row.

    """
    row_fields = {field.lower() for field in _list_fields(row)} - _COMMON_FIELDS
    is_in_header = any(map(_is_metadata, rows.split("/")[2:-1]))
    follows_row = False
    for path, element in elements[1:]:
        fields = _list_fields(element)
        if path == rows:
            follows_row = True
        elif rows.startswith(f"{path}/"):  # such as a single order around its lines
            own_fields = [field for field in fields if field != get_local_name(row.tag)]
            if own_fields and not _is_named_item_list(element, row):
                is_text_list = not (len(row) or row.attrib) and not _is_metadata(element.tag)
                yield path, is_text_list or any(map(_ID.search, own_fields))
        elif fields and _is_like_record(element) and _may_be_rows(path, rows):
            is_beside_named_rows = _is_named_item_list(element.getparent(), row)
            is_alike = not row_fields.isdisjoint(map(str.lower, fields))
            is_transaction = any(map(_AMOUNT.search, fields))
            yield path, (follows_row or is_alike or is_transaction or is_in_header) and not is_beside_named_rows


def _is_named_item_list(element: Element, row: Element) -> bool:
    return element is row.getparent() and _is_named_item(row)


def _may_be_rows(path: str, rows: str) -> bool:
    """Check that a path neither leads to the rows, nor into a header or a footer beside them."""
    steps = path.split("/")
    own_steps = [step for end, step in enumerate(steps, 1) if not f"{rows}/".startswith("/".join(steps[:end]) + "/")]
    return bool(own_steps) and not any(map(_is_metadata, own_steps))


def _list_fields(element: Element) -> list[str]:
    """Return the names of the attributes of an element, and of its children that have no children."""
    names = [*element.attrib, *(child.tag for child in element if not len(child))]
    return list(map(get_local_name, names))


def _is_like_record(element: Element) -> bool:
    """Check whether an element has children or several values. One with a single value is a field."""
    return len(element) > 0 or len(element.attrib) + bool((element.text or "").strip()) > 1


def _is_empty(element: Element) -> bool:
    return not (len(element) or element.attrib or (element.text or "").strip())


def _is_header(element: Element) -> bool:
    return _is_like_record(element) and bool(_HEADER.fullmatch(get_local_name(element.tag)))


def _is_metadata(tag: str) -> bool:
    return bool(_METADATA.fullmatch(get_local_name(tag)))


def _format_path(element: Element) -> str:
    return "".join(f"/{get_local_name(part.tag)}" for part in reversed([element, *element.iterancestors()]))


def _keep_outermost(paths: list[str]) -> list[str]:
    return [path for path in paths if not any(path.startswith(f"{other}/") for other in paths)]


def _join_paths(paths: Iterable[str]) -> str:
    return ", ".join(list(paths)[:MAX_REPORTED_NAMES])


def _describe_choice(path: str, others: Iterable[str]) -> str:
    listed = _join_paths(others)
    return listed and f"each {path} is a row; for other rows, set the option records, for example to {listed}"


def _build_unclear_error(name: str, paths: Iterable[str]) -> Permanent:
    problem = "it is not clear which element makes a row"
    return Permanent(f"{name}: {problem}; set the option records to one of {_join_paths(paths)}", code="records")

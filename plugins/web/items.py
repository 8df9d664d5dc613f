"""Turns the items of pages into records, each once, and compares them with the items of the last published crawl.

The state of every item is part of the frontier. So a position says exactly which items are stored, even in the middle
of a list page, and a crawl that continues there skips them.

A sink that upserts shows a record at once, long before the crawl knows whether a selector is broken. So an item that
lacks a value which it is expected to have is held back. At the end of the crawl the selectors are judged on all items,
and only then are the held ones released.
"""

import functools
import hashlib
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.types import TEXT
from collect_node._plugin.changes import CHANGE
from collect_node._plugin.data import SelectorMatches
from collect_node.plugin import Field, Permanent, Record, Rejected, Schema
from plugins.web.downloads import has_missing_file
from plugins.web.extraction import Extractor, Item
from plugins.web.frontier import Frontier, ItemState
from plugins.web.options import choose_key, has_items, is_url_pattern
from plugins.web.page import WebPage
from plugins.web.selectors import FieldConverter, FieldSelector, expand_selector

MIN_LOST_VALUES = 5
"""A selector that still finds something, or that has always been rare, is broken only if it loses this many values."""
NO_KEY = "!"
"""Begins the stand-in for the key of a dead letter that has none."""
ItemStates = Mapping[str, ItemState]
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def hash_value(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=8).hexdigest()


_hash_url = functools.lru_cache(maxsize=16)(hash_value)


def has_value(value: Any) -> bool:
    return any(map(has_value, value)) if isinstance(value, list) else value is not None and value != ""


def _trim_decimal(value: Any) -> Any:
    """A database takes 1.0 and 1.00 for the same key."""
    if isinstance(value, Decimal) and "." in (text := f"{value:f}"):
        return text.rstrip("0").removesuffix(".")
    return value


def list_present_items(items: ItemStates) -> list[ItemState]:
    """List the items whose fields the crawl has read."""
    return [state for state in items.values() if state.status in ("", "held")]


def _count_values(items: Iterable[ItemState]) -> Counter[str]:
    counts = Counter[str]()
    for names, count in Counter(state.filled for state in items).items():
        counts.update(dict.fromkeys(filter(None, names.split("\t")), count))
    return counts


class ItemRecorder:
    """Turns the items of a crawl into records.

    `before`: the items of the last published crawl. `incremental`: leave out the records that it had already.
    """

    def __init__(self, extractor: Extractor, frontier: Frontier, before: ItemStates, *, incremental: bool) -> None:
        self._options = options = extractor.options
        self._frontier = frontier
        self.before = before
        self.is_incremental = incremental
        self._key = choose_key(options)
        self._has_items = has_items(options)

        self._selectors = {name: parts[0] for name, parts in {**extractor.fields, **extractor.detail_fields}.items()}
        self._optional = {name for name, selector in self._selectors.items() if selector.optional}
        self._implied = {"url"} if self._has_items else {"url", "depth", "title", "links"}
        self._implied -= self._selectors.keys()
        """The fields that no selector gives."""
        self._overridden = extractor.detail_fields.keys() - {"url"}

        named = {name: selector.type for name, selector in self._selectors.items() if selector.type} | options.types
        # JSON-LD prescribes a decimal point, so a number such as 1.299 is not ambiguous there.
        plain = FieldSelector(
            decimal_separator="." if options.jsonld or (options.detail and options.detail.jsonld) else None
        )
        self._types = {
            name: FieldConverter.parse(text, self._selectors.get(name, plain)) for name, text in named.items()
        }

        self._needs_detail = not self._key or any(
            name in extractor.detail_fields or name not in {"url", *extractor.fields} for name in self._key
        )
        """The key of an item is not known before its detail page is read."""
        wanted = extractor.detail_fields.keys() - self._optional
        self.expects_detail = len(wanted) > 1 or bool(options.detail and options.detail.jsonld)
        """A detail page without any value is not a gap in the data, but some other page, such as a captcha."""

        # A field is usual if at least half of the items of the last crawl had a value in it.
        present = list_present_items(before)
        self._usual = {name for name, count in _count_values(present).items() if 2 * count >= len(present)}
        self._last_rejection = ""
        self.schema = self._build_schema()
        self.sent: dict[str, Record] = {}
        """The records of an incremental crawl that were returned since `take_sent_items`, by key."""

    def _build_schema(self) -> Schema:
        types = {name: kind.declared for name, kind in self._types.items()}
        if self._has_items:
            texts = {
                name: FieldConverter(TEXT, each).declared for name, each in self._selectors.items() if not each.jsonld
            }
            types = {"url": TEXT} | texts | types
        return Schema(tuple(Field(name, kind) for name, kind in types.items()))

    def identify_item(self, record: Record, page: str, repeats: Counter[str]) -> str | None:
        """Return the key of an item; None if it has none. `repeats`: counts equal items of a page that has no keys."""
        if not self._key:
            digest = self._digest_record(record, page) + ("" if self.is_incremental else _hash_url(page))
            repeats[digest] += 1
            return f"{digest} {repeats[digest]}"
        try:
            values = [_trim_decimal(self._convert_field(name, record.get(name))) for name in self._key]
        except ValueError:
            return None
        return _encode_sorted(values).decode() if all(map(has_value, values)) else None

    def is_known(self, item: Item) -> bool:
        """Check whether an item is recorded already, so that its detail page is not needed."""
        key = None if self._needs_detail else self.identify_item({"url": item.link, **item.fields}, "", Counter())
        return key in self._frontier.items

    def differs_from_recorded(self, key: str, record: Record, page: str, item: Item) -> bool:
        """Check whether an item has other values than the one that was recorded with its key."""
        state = self._frontier.items[key]
        if self._options.detail:
            return state.listed != self._digest_listed_fields(item, page)
        return bool(self._key) and state.digest not in ("", self._digest_record(record, page))

    def add_item(
        self, key: str | None, record: Record, page: str, item: Item, *, lost: bool
    ) -> Record | Rejected | None:
        """Note a new item, and return what the sink gets now. `lost`: its detail page cannot be read."""
        filled = [name for name, value in record.items() if name not in self._implied and has_value(value)]
        # Without key fields, the key of an item begins with the digest of its record; see `identify_item`.
        digest = self._digest_record(record, page) if self._key or key is None else key[:16]
        state = ItemState(
            page,
            digest,
            sys.intern("\t".join(filled)),
            item.link or "",
            listed=self._digest_listed_fields(item, page) if self._options.detail else "",
        )

        try:
            if item.error:
                raise ValueError(item.error)
            converted = self._convert_record(record)
            if key is None:
                raise ValueError(f"its key has no value: {', '.join(self._key)}")
        except ValueError as error:
            key = key or NO_KEY + hash_value([page, record])
            if key in self._frontier.items:  # the same faulty item was reported already
                return None
            self._frontier.set_item(key, replace(state, digest="", status="lost" if lost else "rejected"))
            self._last_rejection = f"{record.get('url') or page}: {error}"
            return Rejected(record, self._last_rejection, _choose_rejection_code(item, key))

        # A new or changed item that lacks an expected value waits until the selectors are judged.
        old = self.before.get(key)
        expected = self._usual if old is None or not old.filled else set(old.filled.split("\t"))
        has_changed = old is None or old.digest != state.digest
        if expected and has_changed and expected.difference(filled, self._optional, [""]):
            self._frontier.set_item(key, replace(state, status="held", held=record))
            return None
        return self._send_record(key, state, converted)

    def list_last_records(self, deleted: Iterable[str]) -> Iterator[Record]:
        """Release the held items, and report the deleted ones. Each is noted only when it is taken."""
        for key, state in [pair for pair in self._frontier.items.items() if pair[1].held is not None]:
            released = replace(state, status="", held=None)
            if record := self._send_record(key, released, self._convert_record(state.held or {})):
                yield record
        for key in deleted:
            self._frontier.set_item(key, ItemState(self.before[key].page, status="deleted"))
            self.sent[key] = dict(zip(self._key, msgspec.json.decode(key), strict=True)) | {CHANGE: "delete"}
            yield self.sent[key]

    def take_sent_items(self) -> dict[str, str]:
        """Return key -> page of the records in a batch. The next crawl sends those with a failed download again."""
        sent = self.sent
        self.sent = {}
        download = self._options.download
        for key, record in sent.items():
            if download and any(has_missing_file(record, name) for name in download.fields):
                self._frontier.set_item(key, replace(self._frontier.items[key], digest=""))
        return {key: self._frontier.items[key].page for key in sent}

    def _send_record(self, key: str, state: ItemState, record: Record) -> Record | None:
        self._frontier.set_item(key, state)
        if not self.is_incremental:
            return record
        if CHANGE in record:
            raise Permanent(
                f"an item has a field {CHANGE}, which an incremental task needs for the kind of a change; "
                "select the value under another name in `fields`",
                code="column",
            )

        old = self.before.get(key)
        if old is not None and old.digest == state.digest:
            return None
        change = "update" if old and (old.filled or old.digest) else "insert"
        self.sent[key] = record | {CHANGE: change} if self._options.report_deleted else record
        return self.sent[key]

    def _digest_record(self, record: Record, page: str) -> str:
        """Digest the content. An item that has only moved to another list page, or to another depth, is unchanged."""
        content = record.copy()
        if not self._has_items:
            del content["depth"]
        elif not self._options.detail and content.get("url") == page:
            del content["url"]
        return hashlib.blake2b(_encode_sorted(content), digest_size=8).hexdigest()

    def _digest_listed_fields(self, item: Item, page: str) -> str:
        """Digest the fields of an item that its detail page does not override."""
        return self._digest_record({name: item.fields[name] for name in item.fields.keys() - self._overridden}, page)

    def _convert_record(self, record: Record) -> Record:
        converted = record.copy()
        for name in self._types:
            if name in record:
                converted[name] = self._convert_field(name, record[name])
        return converted

    def _convert_field(self, name: str, value: Any) -> Any:
        if value is None or (kind := self._types.get(name)) is None:
            return value
        try:
            return kind.convert_field(value)
        except ValueError as error:
            raise ValueError(
                f"{name} = {value!r:.80} is not of type {kind.item}: {error}; "
                "use regex, format or decimal_separator, or change the type"
            ) from None

    def list_vanished_items(self) -> dict[str, ItemState]:
        items = self._frontier.items
        return {key: old for key, old in self.before.items() if key not in items and not key.startswith(NO_KEY)}

    def list_lost_details(self) -> list[str]:
        """List the detail pages that the last crawl could read, and this one cannot."""
        had_records = {state.link for state in list_present_items(self.before)}
        return sorted({state.link for state in self._frontier.items.values() if state.status == "lost"} & had_records)

    def find_broken_field(self, *, edited: bool) -> str:
        """Describe a selector that has lost most of its values. `edited`: the last crawl may have had other options."""
        old = list_present_items(self.before)
        new = [state for state in self._frontier.items.values() if self._was_read_in_full(state)]
        counts = _count_values(new)

        for name, had in _count_values(old).items():
            filled = counts[name]
            expected = had * len(new) / len(old)
            # After an edit, the user may have removed a field, or narrowed its selector to fewer items.
            may_be_intended = edited and (filled or name not in self._selectors)
            if name in self._optional or may_be_intended or 2 * filled >= expected:
                continue
            if expected - filled >= MIN_LOST_VALUES or (not filled and name in self._usual):
                selector = f" ({self._selectors[name]})" if name in self._selectors else ""
                return (
                    f"the selector of the field {name!r}{selector} finds {filled or 'nothing'} in {len(new):,} items, "
                    f"but had a value in {had:,} of {len(old):,} in the last crawl"
                )
        return ""

    def _was_read_in_full(self, state: ItemState) -> bool:
        """Check whether all selectors were applied to an item. Without a link, those of `detail` were not."""
        if state.status == "rejected":
            return bool(state.link) or not self._options.detail
        return state.status in ("", "held")

    def find_rejected_majority(self) -> str:
        """Describe the fault if most of the items that had records have become dead letters."""
        old, new = (
            [state for state in items.values() if state.status == "rejected"]
            for items in (self.before, self._frontier.items)
        )
        had = len(list_present_items(self.before))
        has = len(list_present_items(self._frontier.items))
        newly_rejected = len(new) - len(old)
        if not (2 * has < had and 2 * newly_rejected > had):
            return ""
        example = self._last_rejection or new[-1].link or new[-1].page
        return f"{len(new):,} of {len(new) + has:,} items have become dead letters, for example {example}"

    def list_unused_types(self) -> list[str]:
        """Name the entries of `types` for which no item has a value, and which have no selector."""
        items = self._frontier.items.values()
        counts = _count_values(items)
        names = self._options.types if items else {}
        return [name for name in names if not (counts[name] or name in self._selectors or name in self._implied)]


def _choose_rejection_code(item: Item, key: str) -> str:
    if item.error:
        return "item"
    return "key" if key.startswith(NO_KEY) else "type"


def describe_item_selector(extractor: Extractor) -> SelectorMatches | None:
    """Return the option that finds the items of a page, if there is one."""
    options = extractor.options
    given = {"items": options.items, "jsonld": options.jsonld, "table": options.table}
    return next((SelectorMatches(name, "any" if text is True else text) for name, text in given.items() if text), None)


class SelectorTally:
    """Counts what each selector finds, for `collect try` and for a list of pages."""

    def __init__(self, extractor: Extractor) -> None:
        self._extractor = extractor
        options = extractor.options
        self._follow = {text: SelectorMatches("follow", text) for text in options.follow if not is_url_pattern(text)}
        self._store = SelectorMatches("store", ", ".join(options.store))
        self._items = describe_item_selector(extractor) or SelectorMatches("", "")
        self._link = SelectorMatches(
            "detail.link", str(expand_selector(options.detail.link)[0]) if options.detail else ""
        )
        self._fields, self._detail_fields = (
            {
                name: SelectorMatches(prefix + name, ", ".join(map(str, parts)), optional=parts[0].optional)
                for name, parts in fields.items()
            }
            for prefix, fields in (("", extractor.fields), ("detail.", extractor.detail_fields))
        )

    def count_page(self, url: str, page: WebPage, items: list[Item] | None) -> None:
        """Count a page. `items`: None if it is not stored."""
        for text, links in page.followed.items():
            _count_match(self._follow[text], links)
        _count_match(self._store, None if items is None else url)
        if items is not None:
            _count_match(self._items, f"{len(items)} in {url}" if items else None)
        for item in items or ():
            _count_match(self._link, item.link)
            for name, matches in self._fields.items():
                _count_match(matches, item.fields.get(name))

    def count_detail(self, page: WebPage) -> None:
        for name, matches in self._detail_fields.items():
            _count_match(matches, page.detail.get(name))

    def list_matches(self) -> list[SelectorMatches]:
        every = [*self._follow.values(), self._store, self._items, *self._fields.values(), self._link]
        stream = self._extractor.options.stream
        return [
            replace(matches, name=f"{stream}: {matches.name}") if stream else matches
            for matches in (*every, *self._detail_fields.values())
            if matches.selector
        ]


def _count_match(matches: SelectorMatches, value: Any) -> None:
    matches.tried += 1
    if has_value(value):
        matches.hits += 1
        matches.example = matches.example or (value if isinstance(value, str) else msgspec.json.encode(value).decode())

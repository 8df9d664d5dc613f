"""Joins the pages of a list that changes while it is read, so that no row is stored twice or passed over.

Pages that are requested by number or offset move against each other:

    an insert      pushes the last rows of a page into the next one. The total rises, and these rows are dropped.
    a delete       pulls the first rows of the next page into one that was read. The total falls, so the pages before
                   are requested again, back to a known row. A busy list thus costs requests, but never starts again.
    a new order    repeats some rows and hides others under the same total, as an update does in a list that is sorted
                   by time. If rows are then lacking at the end, or there is no total, the pages are searched for them.

A row is known by its id, if it has one. Equal rows without an id may be different things, so they are dropped only if
the total explains them. Whatever cannot be mended is a doubt.

The known rows are in memory. A position has only a `Trail`, with which a run that resumes finds its place again.
"""

import hashlib
from collections.abc import Awaitable, Callable, Iterable
from operator import is_, itemgetter
from typing import Any

import msgspec

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import SHIFTED_PAGES
from plugins.http.endpoint import ApiPage
from plugins.http.paging import PageState, find_id_field

TRAIL_KEY = "trail"
TRAIL_ROWS = 3
MAX_KNOWN_ROWS = 200_000
"""The rows that are remembered, at about 150 bytes each. Beyond that, the older half is forgotten."""
MAX_HELD_ROWS = 1000
"""If more rows repeat an id with other values, that field does not identify a row."""
MAX_JOIN_REQUESTS = 30
"""The requests with which two neighbouring pages of a busy list must be seen without a gap between them."""
MAX_STALLED_PAGES = 50
"""After so many pages in a row that new rows have filled with known ones, the end cannot be reached."""
MAX_FALSE_ALARMS = 3
MAX_SEARCHES = 3
"""How often all pages are searched for rows that a new order has hidden."""
_ADDRESS_KEYS = ("page", "offset", "cursor", "url", "params")
_REMEDY = "run it again, ask the API to sort by a field that is unique and never changes, or page by a cursor"
_encode = msgspec.json.encode


class Trail(msgspec.Struct, omit_defaults=True):
    """What a position keeps of the pages before it.

    Attributes:
        rows: Digests of the last rows that were read.
        address: The state that requests the page of these rows again. None if that cannot help.
        total: The total that this page has reported.
        repeats: How many rows were left out as repeated, although the total had not risen.

    """

    rows: list[str] = []
    address: PageState | None = None
    total: int | None = None
    repeats: int = 0


class _KnownRows:
    """The rows of one list so far, as hashes.

    Attributes:
        order: The hashes of the whole rows, in the order in which they were read.
        id_field: The field that has told the rows of each page apart; "" if there is none, and None before any row.
        has_twins: Whether the list itself has equal rows.
        is_complete: Whether no row has been forgotten.

    """

    def __init__(self) -> None:
        self.order: list[int] = []
        self._versions: set[int] = set()
        self._indexed = 0
        """How many hashes of `order` are in `_versions`."""
        self.ids: set[int] = set()
        self.id_field: str | None = None
        self.has_twins = False
        self.is_complete = True

    @property
    def versions(self) -> set[int]:
        """The hashes of `order` as a set. It is filled on demand, because a list whose ids are all new needs none."""
        if self._indexed < len(self.order):
            self._versions.update(self.order[self._indexed :])
            self._indexed = len(self.order)
        return self._versions

    def hash_rows(self, rows: list[Any]) -> list[tuple[int, int]]:
        """Return the identity and the version of each row of a page. Without an id, both are the same."""
        return list(zip(*self.hash_page(rows), strict=True))

    def hash_page(self, rows: list[Any]) -> tuple[list[int], list[int]]:
        """Return the identities of the rows of a page, and their versions."""
        versions = _hash_values(rows)
        if rows and self.id_field != "":
            field = find_id_field(rows)
            self.id_field = field if self.id_field in (None, field) else ""
        if not self.id_field:
            self.has_twins |= len(set(versions)) < len(versions)
            return versions, versions
        # An integer is its own identity. A boolean is none, because it would equal 0 or 1.
        ids = map(itemgetter(self.id_field), rows)
        return [value if type(value) is int else hash(_encode(value)) for value in ids], versions

    def has_row(self, identity: int) -> bool:
        return identity in (self.ids if self.id_field else self.versions)

    def add_row(self, identity: int, version: int) -> None:
        self.order.append(version)
        if self.id_field:
            self.ids.add(identity)

    def try_add_page(self, ids: list[int], versions: list[int]) -> bool:
        """Remember a whole page if all its rows have new ids, as is usual. Otherwise return False."""
        if not (self.id_field and self.ids.isdisjoint(ids)):
            return False
        if not (self.is_complete or self.versions.isdisjoint(versions)):  # their ids have been forgotten
            return False
        self.order += versions
        self.ids.update(ids)
        return True

    def take_new_rows(self, rows: list[Any]) -> list[Any]:
        """Return the rows of a page that are not known yet, and remember them."""
        new = []
        for row, (identity, version) in zip(rows, self.hash_rows(rows), strict=True):
            if not self.has_row(identity):
                self.add_row(identity, version)
                new.append(row)
        return new

    def count_pushed_rows(self, versions: list[int], most: int) -> int:
        """Count the first rows of a page that repeat the end of the list, if it was pushed by up to `most` rows."""
        for shift in range(min(most, len(self.order)), 0, -1):
            start = len(self.order) - shift
            count = min(shift, len(versions))
            if count and self.order[start] == versions[0] and self.order[start : start + count] == versions[:count]:
                return count
        return 0

    def forget_old_rows(self) -> None:
        if len(self.order) > MAX_KNOWN_ROWS:
            self.order = self.order[MAX_KNOWN_ROWS // 2 :]
            self._versions = set()
            self._indexed = 0
            self.ids = set()
            self.is_complete = False


class PageJoiner:
    """Joins the pages of one endpoint for one parent and one window.

    Args:
        start: The state of the first page that it gets. It is not empty if the run resumes.
        reread: Requests the page with a state again.
        report: Takes a doubt.
        has_key: Whether the sinks upsert the rows, so that a second version of a row does no harm.

    """

    def __init__(
        self,
        start: PageState,
        reread: Callable[[PageState], Awaitable[ApiPage]],
        report: Callable[[NoticeText], None],
        *,
        has_key: bool,
    ) -> None:
        self._reread = reread
        self._report = report
        self._has_key = has_key
        self._trail = trail = msgspec.convert(start.get(TRAIL_KEY, {}), Trail)
        self._lost_rows = set(trail.rows)
        """The digests of the rows before a resumed run, until it has found its place."""
        self._addresses = [] if trail.address is None else [trail.address]
        self._known = _KnownRows()
        self._known.is_complete = not start
        self._totals = [] if trail.total is None else [trail.total]
        self._rise = 0
        """By how much the total has risen since the last page that had a new row."""
        self._false_alarms = 0
        """How often the total has fallen although the list stood still, as it does if it counts the remaining rows."""
        self._stalled_pages = 0
        self._taken = 0
        self._held: list[Any] = []
        """Rows with a known id and other values. The count at the end tells whether they are versions or new rows."""
        self._returned = 0
        """The rows that were taken although their id, or else all of their values, were known."""

    async def join_page(self, page: ApiPage, state: PageState) -> None:
        """Change the rows of a page to those that follow the earlier pages exactly. Raises Doubt."""
        rows = page.items
        before = self._trail.total
        change = 0 if before is None or page.total is None else page.total - before
        self._rise += max(change, 0)

        self._find_place(rows, is_pushed=self._rise > 0)
        fresh = self._drop_repeats(page)
        # A page that is empty or refused may lack a total. It may have lost its rows to the page before.
        ends_early = page.next is None and page.total is None and not rows and state.get("read", 0) < (before or 0)
        has_shrunk = (change < 0 or ends_early) and self._false_alarms < MAX_FALSE_ALARMS
        if has_shrunk and page.is_numbered and not state.get("final"):
            fresh = await self._step_back(page, state, fresh) + fresh

        self._stalled_pages = self._stalled_pages + 1 if rows and not fresh and change > 0 else 0
        if self._stalled_pages == MAX_STALLED_PAGES:
            self._raise_doubt("the list grows at its top faster than its pages can be read")
            page.next = None

        self._remember_page(page, state)
        self._taken += len(fresh)
        if page.next is None:
            fresh += await self._settle_repeats(page, state)
        else:
            page.next[TRAIL_KEY] = msgspec.to_builtins(self._trail)
        if not (page.records and _are_same_objects(fresh, page.records)):
            page.replace_items(fresh)

    def _remember_page(self, page: ApiPage, state: PageState) -> None:
        if page.total is not None:
            self._totals.append(page.total)
        if "short" in state:  # that page was only checked for rows
            return
        self._trail.total = page.total or self._trail.total
        self._addresses.append(_select_address(state))
        self._trail.address = self._addresses[-1] if page.is_numbered or not state else None
        if page.items:
            self._trail.rows = list(map(_digest_row, page.items[-TRAIL_ROWS:]))
        self._known.forget_old_rows()

    def _raise_doubt(self, problem: str) -> None:
        self._report(SHIFTED_PAGES.attach(problem, _REMEDY))

    # ---- rows that come again

    def _find_place(self, rows: list[Any], *, is_pushed: bool) -> None:
        """In a resumed run, look for the last rows of the earlier attempt. They and the rows before them are known."""
        if not self._lost_rows:
            return
        matches = [_digest_row(row) in self._lost_rows for row in rows]
        # A single match within a page may be an equal row, or one that has moved.
        ends = [index + 1 for index, match in enumerate(matches) if match and (not index or matches[index - 1])]
        if ends and (is_pushed or find_id_field(rows)):
            if is_pushed and self._taken and not self._has_key:
                self._raise_doubt("rows were added to the list while the run waited, and whole pages were read twice")
            self._known.take_new_rows(rows[: ends[-1]])
            self._lost_rows = set()
        elif self._taken > self._rise:  # they cannot have been pushed that far
            self._lost_rows = set()

    def _drop_repeats(self, page: ApiPage) -> list[Any]:
        """Return the rows of a page without those that an earlier page has had, and remember them."""
        known = self._known
        ids, versions = known.hash_page(page.items)
        if ids and known.try_add_page(ids, versions):
            self._rise = 0
            return list(page.items)

        pushed = 0
        if self._rise and not known.id_field:
            most = len(known.order) if page.is_nested else self._rise  # the total counts the outer list
            pushed = known.count_pushed_rows(versions, most)
            self._rise -= min(pushed, self._rise)

        fresh: list[Any] = []
        for row, identity, version in zip(page.items[pushed:], ids[pushed:], versions[pushed:], strict=True):
            is_known = version in known.versions or identity in known.ids
            if not is_known or self._judge_known_row(page, row, version, taken=self._taken + len(fresh)):
                known.add_row(identity, version)
                fresh.append(row)
        if fresh:
            self._rise = 0
        return fresh

    def _judge_known_row(self, page: ApiPage, row: Any, version: int, *, taken: int) -> bool:
        """Decide whether to take a row whose id or values are known. `taken` counts the rows before it."""
        known = self._known
        total = None if page.is_nested else page.total
        is_equal = version in known.versions
        if known.id_field and self._rise and (is_equal or not self._has_key):  # an insert has pushed it here
            self._rise -= not page.is_nested
            return False

        is_beyond_total = total is not None and taken >= total
        if is_equal and (known.id_field or (is_beyond_total and not known.has_twins)):
            self._trail.repeats += 1
            return False

        may_be_version = bool(known.id_field) and total is not None and not self._has_key
        if may_be_version and len(self._held) < MAX_HELD_ROWS:
            self._held.append(row)
            self._trail.repeats += 1
            return False
        self._returned += 1
        return True

    # ---- rows that a delete has pulled into the pages before

    async def _step_back(self, page: ApiPage, state: PageState, fresh: list[Any]) -> list[Any]:
        """Request the pages before this one again, back to a known row, and return the rows that were passed over."""
        fallen = f"the API's total fell from {self._trail.total:,} to {page.total or 0:,} while its pages were read"
        known = self._known
        if not page.can_reread or known.has_twins:  # equal rows could not be told from known ones
            if page.total is not None:
                self._raise_doubt(f"{fallen}, so rows may have moved to a page that was already read")
            return []

        recent = {identity for identity, _ in known.hash_rows(fresh)}
        missed: list[Any] = []
        later = page
        later_address = _select_address(state)
        for address in reversed(self._addresses):
            earlier = await self._reread(address)
            if page.total is None and earlier.total is not None and earlier.total <= state.get("read", 0):
                page.cutoff = None  # the list has become shorter, so it does end here
            if not self._taken:
                self._find_place(earlier.items, is_pushed=True)
            identities = {identity for identity, _ in known.hash_rows(earlier.items)}
            has_old_row = any(map(known.has_row, identities - recent))

            new = known.take_new_rows(earlier.items)
            new += await self._close_gap((earlier, address), (later, later_address))
            recent.update(identity for identity, _ in known.hash_rows(new))
            missed = new + missed
            # If the first page has no known id, all rows that were read have been deleted.
            if has_old_row or (not address and known.id_field):
                return missed
            later = earlier
            later_address = address

        self._raise_doubt(f"{fallen}, and the last row that was read cannot be found again")
        return []

    async def _close_gap(self, first: tuple[ApiPage, PageState], second: tuple[ApiPage, PageState]) -> list[Any]:
        """Request two neighbouring pages until no row can lie between them, and return the new rows of these requests.

        A row lies between them if the list was longer for the first page than for the second, and they share no row.
        """
        pages = [first[0], second[0]]
        missed: list[Any] = []
        was_joined = False
        has_changed = False
        for request in range(MAX_JOIN_REQUESTS):
            earlier, later = pages
            if earlier.total is None or later.total is None:  # the list ends in the first one
                return missed
            if not set(map(_encode, earlier.items)).isdisjoint(map(_encode, later.items)):
                return missed

            # An update may have pushed a row forward under the same total, so the second page must be read last. If
            # deletes further down keep lowering its total, the totals of an earlier pair count after a whole round.
            readings = request % 3
            was_joined |= later.total >= earlier.total
            has_ended_round = request > 0 and not readings
            if (readings and later.total >= earlier.total) or (has_ended_round and was_joined):
                return missed
            if has_ended_round and not has_changed:
                self._false_alarms += 1
                return missed

            # The second page twice and then the first, to get out of step with a list that changes at each request.
            index = 0 if readings == 2 else 1
            page = await self._reread((first, second)[index][1])
            has_changed |= (page.total, page.items) != (pages[index].total, pages[index].items)
            pages[index] = page
            missed += self._known.take_new_rows(page.items)
        self._raise_doubt("the list changes so fast that rows may have moved between two of its pages unseen")
        return missed

    # ---- rows that a new order has hidden

    async def _settle_repeats(self, page: ApiPage, state: PageState) -> list[Any]:
        """At the last page, compare the rows with the total if some have come again. Returns further rows to take."""
        known = self._known
        if not (self._trail.repeats or self._returned) or page.is_nested:
            return self._held
        if not self._totals:
            return await self._settle_without_total(page)
        total = min(self._totals)

        if not (known.id_field and known.is_complete):
            read = state.get("read", 0) + len(page.items)
            stored = read - self._trail.repeats
            is_doubled = stored - self._returned <= total < stored and total == max(self._totals) and not self._has_key
            if "read" in state and (is_doubled or (self._trail.repeats and stored < total <= read)):
                self._raise_doubt(f"the pages overlap: they have {stored:,} rows, but the API reports {total:,}")
            return []

        missed, has_overlap = await self._search_pages(page, total)
        if len(known.ids) >= total:
            return missed
        missed += self._held  # without them rows are lacking, so different rows share an id
        if has_overlap and self._taken + len(missed) < total:
            self._raise_doubt(
                f"the pages overlap: they have only {self._taken + len(missed):,} different rows, but the API reports "
                f"{total:,}"
            )
        return missed

    async def _settle_without_total(self, page: ApiPage) -> list[Any]:
        """Search for as many rows as have come again, because each may have taken the place of another one.

        Pages that stay the same hide nothing. They merely overlap, as they do if a pinned row is on each of them.
        """
        known = self._known
        if not (self._trail.repeats and known.id_field and known.is_complete):
            return []
        places = len(known.ids) + self._trail.repeats
        missed, has_overlap = await self._search_pages(page, places)
        if missed and has_overlap and len(known.ids) < places:
            self._raise_doubt(
                f"the pages overlap and change with each reading: they have {places:,} places, but only "
                f"{len(known.ids):,} different rows were seen"
            )
        return missed

    async def _search_pages(self, page: ApiPage, total: int) -> tuple[list[Any], bool]:
        """Request the pages again until the known rows reach the total.

        Returns:
            The new rows, and whether the last reading has had the same row on two pages.

        """
        missed: list[Any] = []
        has_overlap = self._trail.repeats > len(self._held)
        if not (page.is_numbered and page.can_reread):
            return missed, has_overlap

        for _ in range(MAX_SEARCHES):
            count = len(missed)
            versions: list[int] = []
            for address in _list_distinct_addresses(self._addresses):
                if len(self._known.ids) >= total:
                    return missed, False
                rows = (await self._reread(address)).items
                versions += _hash_values(rows)
                missed += self._known.take_new_rows(rows)
            has_overlap = len(set(versions)) < len(versions)
            if len(missed) == count:
                break
        return missed, has_overlap


def _are_same_objects(first: list[Any], second: list[Any]) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))


def _hash_values(values: Iterable[Any]) -> list[int]:
    return list(map(hash, map(_encode, values)))


def _select_address(state: PageState) -> PageState:
    return {key: state[key] for key in _ADDRESS_KEYS if key in state}


def _list_distinct_addresses(addresses: Iterable[PageState]) -> list[PageState]:
    return list({_encode(address): address for address in addresses}.values())


def _digest_row(row: Any) -> str:
    return hashlib.blake2b(_encode(row), digest_size=6).hexdigest()

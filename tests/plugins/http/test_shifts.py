"""Lists that change while their pages are read, pages that overlap, and answers that an API cuts off."""

import json
import random
from collections import Counter

import pytest
from aiohttp import web

from collect_node._plugin.outcomes import Doubt
from collect_node.plugin import Since
from tests.plugins.http.results import list_rows
from tests.plugins.http_server import serve_api

SIZE = 10
PAGINGS = {
    "page": {"params": {"page": "{page}"}},
    "offset": {"params": {"offset": "{offset}"}},
    "link": {},
}


@pytest.fixture
async def api():
    async with serve_api() as server:
        yield server


class ChangingList:
    """Serves `rows` by page, offset or link, and calls `change(rows, number of the request)` before each answer."""

    def __init__(self, api, rows, change=lambda *_: None, *, has_links=False, hidden=0):
        self.rows = rows
        self.change = change
        self.requests = 0
        self._has_links = has_links
        self._hidden = hidden
        api.handler = self._answer

    async def _answer(self, request):
        self.requests += 1
        self.change(self.rows, self.requests)
        start = int(request.query.get("offset", (int(request.query.get("page", 1)) - 1) * SIZE))
        page = {"total": len(self.rows) + self._hidden, "items": self.rows[start : start + SIZE]}
        if self._has_links:
            page["next"] = f"?page={start // SIZE + 2}" if start + SIZE < len(self.rows) else None
        return web.json_response(page)


def make_rows(numbers, field="id"):
    return [{field: number, "name": f"n{number}"} for number in numbers]


async def read_numbers(api, paging, field="id", **options):
    return [row[field] for row in list_rows(await api.collect_batches(records="items", **PAGINGS[paging], **options))]


@pytest.mark.parametrize("paging", PAGINGS)
@pytest.mark.parametrize("field", ["id", "sku"])
@pytest.mark.parametrize("count", [-25, -10, -3, -1, 1, 3, 10, 25])
async def test_one_change_at_the_top_loses_and_repeats_no_row(api, paging, field, count):
    def change(rows, request):
        if request == 4:
            rows[: max(-count, 0)] = make_rows(range(100, 100 + count), field)

    ChangingList(api, make_rows(range(61), field), change, has_links=paging == "link")
    assert sorted(await read_numbers(api, paging, field)) == list(range(61))
    assert api.warnings == []


@pytest.mark.parametrize("paging", PAGINGS)
@pytest.mark.parametrize("kinds", ["i", "d", "id", "u", "idu", "alternate"])
@pytest.mark.parametrize("seed", range(3))
async def test_a_list_that_changes_with_every_request_is_finished(api, paging, kinds, seed):
    """i: an insert at the top. d: a delete anywhere. u: an update, which moves its row to the top."""
    chance = random.Random(seed)

    def change(rows, request):
        kind = "id"[request % 2] if kinds == "alternate" else chance.choice(kinds)
        if kind == "i":
            rows.insert(0, {"id": 1000 + request, "name": "new"})
        elif kind == "d":
            rows.pop(0 if kinds == "alternate" else chance.randrange(len(rows)))
        else:
            rows.insert(0, rows.pop(chance.randrange(len(rows))) | {"name": f"v{request}"})

    served = ChangingList(api, make_rows(range(120)), change, has_links=paging == "link")
    numbers = Counter(await read_numbers(api, paging))
    assert max(numbers.values()) == 1
    lasting = {row["id"] for row in served.rows if row["id"] < 1000}
    if kinds == "idu":  # beside deletes, the count cannot show a row that an update has moved out of sight
        lasting = {row["id"] for row in served.rows if row["name"].startswith("n") and row["id"] < 1000}
    assert lasting <= numbers.keys()
    assert served.requests < 70


@pytest.mark.parametrize("paging", PAGINGS)
@pytest.mark.parametrize("field", ["id", "sku"])
@pytest.mark.parametrize("count", [-3, 0, 3])
async def test_a_run_that_resumes_finds_its_place(api, paging, field, count):
    served = ChangingList(api, make_rows(range(45), field), has_links=paging == "link")
    options = {"records": "items", **PAGINGS[paging]}
    before = (await api.collect_batches(**options))[:2]

    served.rows[: max(-count, 0)] = make_rows(range(100, 100 + count), field)
    rest = await api.collect_batches(resume=json.loads(json.dumps(before[-1].end)), **options)
    assert [row[field] for row in list_rows(before + rest)] == list(range(45))


@pytest.mark.parametrize("paging", PAGINGS)
async def test_equal_rows_without_an_id_stay(api, paging):
    def append(rows, request):
        if request == 2:
            rows.append({"value": 7})

    served = ChangingList(api, [{"value": n % 4} for n in range(35)], append, has_links=paging == "link")
    assert await read_numbers(api, paging, "value") == [row["value"] for row in served.rows]


@pytest.mark.parametrize("change", ["none", "pinned", "insert", "update", "shuffle"])
async def test_repeats_without_a_total_hide_no_row(api, change):
    rows = make_rows(range(50))
    chance = random.Random(1)
    requests = []

    async def answer(request):
        page = int(request.query["page"])
        requests.append(page)
        if change == "shuffle":
            chance.shuffle(rows)
        elif change in ("insert", "update") and len(requests) == 2:
            rows.insert(0, rows.pop() if change == "update" else {"id": 50, "name": "new"})
        items = rows[(page - 1) * SIZE : page * SIZE]
        return web.json_response({"items": [rows[0], *items] if change == "pinned" and page > 1 and items else items})

    api.handler = answer
    if change == "shuffle":
        with pytest.raises(Doubt, match="change with each reading"):
            await read_numbers(api, "page")
    else:
        assert sorted(await read_numbers(api, "page")) == list(range(len(rows)))
        assert len(requests) <= {"none": 6, "pinned": 12}.get(change, 8)


async def test_a_total_may_count_rows_that_are_hidden_on_every_page(api):
    rows = make_rows(range(100))

    async def answer(request):
        start = (int(request.query["page"]) - 1) * 25
        return web.json_response({"total": 100, "items": [row for row in rows[start : start + 25] if row["id"] % 10]})

    api.handler = answer
    assert len(await read_numbers(api, "page")) == 90


async def test_different_rows_that_share_an_id_stay(api):
    rows = make_rows(range(35))
    rows[27]["id"] = 3
    ChangingList(api, rows)
    assert sorted(await read_numbers(api, "page")) == sorted(row["id"] for row in rows)


@pytest.mark.parametrize("field", ["id", "sku"])
async def test_pages_that_always_overlap_are_a_doubt_unless_nothing_is_lost(api, field):
    rows = make_rows(range(30), field)
    pages = [rows[:10], rows[9:19], rows[18:28], rows[27:]]

    async def answer(request):
        page = int(request.query["page"])
        return web.json_response({"total": 30, "items": pages[page - 1] if page <= len(pages) else []})

    api.handler = answer
    if field == "id":
        assert await read_numbers(api, "page") == list(range(30))
        pages = [rows[:10], rows[8:18], rows[20:]]  # an order that is not stable
    with pytest.raises(Doubt, match=r"the pages overlap.*shifted-pages"):
        await read_numbers(api, "page", field)


async def test_a_total_that_counts_the_remaining_rows_costs_few_requests(api):
    async def answer(request):
        start = (int(request.query["page"]) - 1) * SIZE
        return web.json_response({"total": max(0, 100 - start), "items": make_rows(range(100))[start : start + SIZE]})

    api.handler = answer
    assert await read_numbers(api, "page") == list(range(100))
    assert len(api.requests) <= 23


@pytest.mark.parametrize("paging", PAGINGS)
@pytest.mark.parametrize(("rows", "hidden", "is_lost"), [(40, 2, False), (43, 9, False), (40, 7, True), (43, 10, True)])
async def test_a_total_may_count_hidden_rows_but_no_missing_page(api, paging, rows, hidden, is_lost):
    ChangingList(api, make_rows(range(rows)), has_links=paging == "link", hidden=hidden)
    if is_lost:
        with pytest.raises(Doubt, match="missing-pages"):
            await read_numbers(api, paging)
    else:
        assert await read_numbers(api, paging) == list(range(rows))
        assert api.warnings == []


async def test_a_task_that_begins_at_a_later_page_misses_nothing(api):
    ChangingList(api, make_rows(range(45)), has_links=True)
    assert await api.collect_ids(records="items", params={"page": 3}) == list(range(20, 45))
    assert await api.collect_ids(records="items", params={"page": 5}) == list(range(40, 45))


# ---- answers that are cut off

CAP = 30


def serve_capped(api, rows, *, is_inclusive=True, refuses=False):
    async def answer(request):
        since = int(request.query.get("since", -1))
        found = [row for row in rows if row["at"] > since or (is_inclusive and row["at"] == since)]
        start = (int(request.query["page"]) - 1) * SIZE
        if refuses and start >= CAP:
            return web.json_response({"message": "only the first 30 results are available"}, status=422)
        return web.json_response({"total": len(found), "items": found[:CAP][start : start + SIZE]})

    api.handler = answer


async def read_since(api, value, **options):
    params = {"page": "{page}", "since": "{since}"}
    return await api.collect_batches(records="items", params=params, request={"since": Since("at", value)}, **options)


@pytest.mark.parametrize("refuses", [False, True])
@pytest.mark.parametrize(("equal", "is_inclusive"), [(1, True), (1, False), (7, True), (7, False), (20, True)])
async def test_an_incremental_run_asks_again_from_its_last_value(api, equal, is_inclusive, refuses):
    rows = [{"id": n, "at": 1 + n // equal} for n in range(100)]
    serve_capped(api, rows, is_inclusive=is_inclusive, refuses=refuses)
    batches = await read_since(api, 0)
    assert list_rows(batches) == rows
    assert api.warnings == []

    resumed = await read_since(api, 0, resume=json.loads(json.dumps(batches[3].end)))
    assert list_rows(batches[:4] + resumed) == rows


@pytest.mark.parametrize(
    "times",
    [[5] * 100, [n * 37 % 100 + 1 for n in range(100)], [*range(71, 101), *range(1, 71)], list(range(100, 0, -1))],
    ids=["one value", "no order", "the first pages ascend by chance", "descending"],
)
async def test_a_cut_answer_that_cannot_be_continued_is_a_doubt(api, times):
    serve_capped(api, [{"id": n, "at": at} for n, at in enumerate(times)])
    with pytest.raises(Doubt, match="missing-pages"):
        await read_since(api, 0)


async def test_a_cut_answer_that_descends_to_the_cursor_is_complete(api):
    serve_capped(api, [{"id": n, "at": 100 - n} for n in range(100)])
    batches = await api.collect_batches(records="items", params={"page": "{page}"}, request={"since": Since("at", 90)})
    assert [row["at"] for row in list_rows(batches)] == list(range(100, 90, -1))

"""A parent that no earlier run has read gives its older rows too, and the others give none again."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from collect_node.plugin import Permanent, Record
from plugins.http import known_parents
from tests.plugins.http.incremental_runs import Runs
from tests.plugins.http_server import serve_api

pytestmark = pytest.mark.costly


def selects_by_parent(request: web.Request, row: Record) -> bool:
    query = request.query
    is_own = query["of"] in (row["of"], *map(str, range(9)))  # a number is a token, which gives all rows
    return is_own and bool(query.get("since", "") <= row["at"] < query.get("until", "z"))


@pytest.fixture
async def runs() -> AsyncIterator[Runs]:
    async with serve_api() as api:
        runs = Runs(api)
        runs.selects = selects_by_parent
        parent = {"url": api.build_url("/parents"), "next": ""}
        runs.options = {"params": {"since": "{since}", "of": "{parent.id}"}, "parent": parent}
        yield runs


def add_parent(runs: Runs, name: str, month: int) -> None:
    runs.parents.insert(0, {"id": name})
    runs.rows += [{"id": f"{name}{day}", "of": name, "at": f"2023-{month:02}-0{day}T10:00:00Z"} for day in range(1, 6)]


def list_ids(rows: list[Record]) -> list[str]:
    return sorted(row["id"] for row in rows)


@pytest.mark.parametrize("interrupts_after", [None, 1, 2])
@pytest.mark.parametrize("sink", ["append", "webhook"])
async def test_a_parent_that_returns_gives_the_rows_of_its_absence(
    runs: Runs, sink: str, interrupts_after: int | None
) -> None:
    runs.sink = sink
    add_parent(runs, "a", 1)
    add_parent(runs, "b", 2)
    await runs.run()
    runs.parents.remove({"id": "b"})
    days = [(1, "b"), (2, "a")]
    for month in (3, 5):
        runs.rows += [{"id": f"{of}-{month}", "of": of, "at": f"2023-0{month}-0{day}T10:00:00Z"} for day, of in days]
        await runs.run(interrupts_after=interrupts_after)

    runs.parents.append({"id": "b"})
    assert list_ids(await runs.run(interrupts_after=interrupts_after)) == ["b-3", "b-5"]
    assert (await runs.run(), list_ids(runs.stored)) == ([], list_ids(runs.rows))


@pytest.mark.parametrize("interrupts_after", [None, 1, 2, 3])
@pytest.mark.parametrize("window", [None, "90d"])
async def test_a_new_parent_is_read_once_from_the_start(
    runs: Runs, window: str | None, interrupts_after: int | None
) -> None:
    runs.start = "2023-01-03T00:00:00Z"
    if window:
        runs.options["window"] = window
        runs.options["params"]["until"] = "{until}"
    add_parent(runs, "a", 7)
    await runs.run(interrupts_after=interrupts_after)
    add_parent(runs, "b", 1)
    add_parent(runs, "c", 5)
    await runs.run(interrupts_after=interrupts_after)

    assert await runs.run() == []
    assert min(filter(None, runs.list_bounds())) > "2023-07"
    assert list_ids(runs.stored) == list_ids([row for row in runs.rows if row["at"] > runs.start])


async def test_the_parents_of_a_cursor_without_notes_count_as_known(runs: Runs) -> None:
    add_parent(runs, "a", 7)
    runs.cursor = runs.rows[-1]["at"]
    assert await runs.run() == []
    add_parent(runs, "b", 1)
    assert list_ids(await runs.run()) == ["b1", "b2", "b3", "b4", "b5"]


@pytest.mark.parametrize("sink", ["append", "table"])
async def test_a_token_is_no_new_parent(runs: Runs, sink: str) -> None:
    runs.sink = sink
    add_parent(runs, "a", 7)
    for token in range(3):
        runs.parents = [{"id": token}]
        await runs.run()
    assert len(runs.stored) == 5


async def test_too_many_parents_are_not_remembered(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_parents, "MAX_PARENTS", 2)
    for name in "abc":
        add_parent(runs, name, 7)
    await runs.run()
    assert await runs.run() == []
    assert runs.state["known parents"] == {"is_full": True}


async def test_an_empty_first_page_keeps_the_notes_of_local_times(runs: Runs) -> None:
    runs.options["timezone"] = "America/Los_Angeles"
    runs.parents = [{"id": "a"}, {"id": "b"}]
    runs.rows = [{"id": 1, "of": "b", "at": "2023-01-01 10:00:00"}]
    for _ in range(3):
        await runs.run()
    assert runs.stored == runs.rows


@pytest.mark.parametrize("interrupts_after", [None, 1])
@pytest.mark.parametrize("window", [None, "90d"])
@pytest.mark.parametrize("sink", ["append", "table"])
async def test_a_parent_that_replaces_the_only_one_gives_its_older_rows(
    runs: Runs, sink: str, window: str | None, interrupts_after: int | None
) -> None:
    runs.sink = sink
    runs.start = "2023-01-01T00:00:00Z"
    if window:
        runs.options["window"] = window
        runs.options["params"]["until"] = "{until}"
    for name, month in (("a", 7), ("b", 1), ("c", 3)):
        runs.parents = []
        add_parent(runs, name, month)
        await runs.run(interrupts_after=interrupts_after)
        assert list_ids(runs.stored) == list_ids(runs.rows)
    assert await runs.run() == []


@pytest.mark.parametrize("change", ["oldest rows dropped", "newest rows edited"])
async def test_a_token_is_recognised_once_although_its_rows_change(runs: Runs, change: str) -> None:
    runs.page_size = 25
    runs.options["add_fields"] = {"export": "{parent.id}"}
    runs.rows = [{"id": number, "of": "a", "at": f"2023-01-01T10:{number:02}:00Z"} for number in range(60)]
    runs.parents = [{"id": 0}]
    await runs.run()

    edited = [row | {"at": "2023-02-01T10:00:00Z"} for row in runs.rows[30:]] if "edited" in change else []
    runs.rows = [*runs.rows[:30], *edited] if edited else runs.rows[30:]
    runs.parents = [{"id": 1}]
    assert list_ids(await runs.run()) == list_ids(edited)

    runs.parents = [{"id": 2}]
    assert await runs.run() == []
    assert all(request.query.get("since") for request in runs.api.requests if request.path != "/parents")


@pytest.mark.parametrize("interrupts_after", [None, 1])
async def test_a_new_parent_with_a_hidden_key_stops_the_run(runs: Runs, interrupts_after: int | None) -> None:
    runs.hidden = {"id"}
    add_parent(runs, "a", 7)
    add_parent(runs, "b", 6)
    await runs.run()
    assert await runs.run(interrupts_after=interrupts_after) == []
    assert runs.state["known parents"] == {"count": 2}

    add_parent(runs, "c", 1)
    for runs.mask_key in ("", "secret"):  # the key alone does not bring the rows
        with pytest.raises(Permanent, match=r"1 new parent.*mask_key.*new-parent"):
            await runs.run(interrupts_after=interrupts_after)


async def test_with_a_mask_key_a_hidden_parent_gives_its_older_rows(runs: Runs) -> None:
    runs.hidden = {"id"}
    runs.mask_key = "secret"
    for name, month in (("a", 7), ("b", 1)):
        add_parent(runs, name, month)
        await runs.run()
    assert list_ids(runs.stored) == list_ids(runs.rows)

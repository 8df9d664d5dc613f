"""Tasks over real HTTP: create, batch, list, look closer, control."""

import asyncio
import io
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import Problem, Task, VerifyLine
from node.services.tasks.create.bulk_routes import MAX_CONCURRENT_SUBMITS
from node.services.tasks.create.submit import TaskSubmits
from node.spec.toml import format_task_file
from tests.node.running import RunningNode, wait_for_task
from tests.support.waiting import HANG_TIMEOUT

VALID_TASK: dict[str, Any] = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
YEARLY_TASK = {**VALID_TASK, "schedule": "0 0 1 1 *"}
"""It has not ended when the test looks at it."""
NDJSON_HEADERS = {"Content-Type": "application/x-ndjson"}


def encode_lines(*values: Any) -> bytes:
    return b"\n".join(value if isinstance(value, bytes) else msgspec.json.encode(value) for value in values)


async def test_a_created_task_has_its_headers_and_can_be_read(
    node: RunningNode, client: AsyncClient, http: ClientSession
) -> None:
    async with http.post("/v1/tasks", json=VALID_TASK, headers={"Idempotency-Key": "found"}) as response:
        assert response.status == 201
        body = await response.json()
        assert response.headers["ETag"] == '"0"'
        assert response.headers["Location"] == f"/v1/tasks/{body['id']}"
        assert response.headers["X-Collect-Durability"] == "1"
        assert response.headers["X-Collect-Node"] == node.app.me
        assert response.headers["X-Collect-Staleness"] == "0"
    spec = (await client.get_task(body["id"])).spec
    assert (spec["source"], spec["sink"]) == (VALID_TASK["source"], [VALID_TASK["sink"]])
    assert client.staleness == 0


async def test_a_started_run_is_followed_at_its_location_and_has_a_report(
    client: AsyncClient, http: ClientSession
) -> None:
    task = await client.submit_task({**YEARLY_TASK, "source": {"plugin": "bench", "records": 7}})
    async with http.get(f"/v1/tasks/{task.id}/report") as response:
        assert response.status == 409
    async with http.post(f"/v1/tasks/{task.id}/run", json={}) as response:
        assert response.status == 202
        location = response.headers["Location"]
        started = msgspec.json.decode(await response.read(), type=Task)
    followed = await client.request("GET", location, Task)
    assert followed.run is not None
    assert followed.run.id == started.started_run
    await client.wait([started])
    async with http.get(f"/v1/tasks/{task.id}/report?run={followed.run.id}") as response:
        assert response.headers["Content-Disposition"].startswith("attachment")
        report = await response.json()
    assert [node["records"] for node in report["nodes"]] == [7]
    assert [target["target"] for target in report["targets"]] == ["Bench", "Discard"]
    async with http.post(f"/v1/tasks/{task.id}/cancel", json={}) as response:
        assert response.status == 200


async def test_a_toml_task_file_is_accepted_as_the_body(http: ClientSession) -> None:
    toml = {"Content-Type": "application/toml"}
    text = 'name = "file"\nschedule = "every 1d"\nsource.plugin = "bench"\nsink.plugin = "discard"\n'
    async with http.post("/v1/tasks", data=text, headers=toml) as response:
        assert response.status == 201
        assert (await response.json())["spec"]["schedule"] == "every 1d"
    for wrong, words in (
        (b"name = ", "not TOML: Invalid value"),
        (b"\xff", "byte 0 is not UTF-8"),
        (b"a = " + b"[" * 50_000, "nested too deeply"),
        (b"#" * 100_000, "too long"),
    ):
        async with http.post("/v1/tasks", data=wrong, headers=toml) as response:
            assert response.status == 400
            assert words in (await response.json(content_type=None))["detail"]


async def test_the_same_key_is_the_same_task(client: AsyncClient, http: ClientSession) -> None:
    first = await client.submit_task(VALID_TASK, key="k")
    async with http.post("/v1/tasks", json=VALID_TASK, headers={"Idempotency-Key": "k"}) as response:
        assert response.status == 200
        assert (await response.json())["id"] == first.id
    assert (await client.submit_task(VALID_TASK)).id != first.id


async def test_the_key_of_an_answer_repeats_the_request(http: ClientSession) -> None:
    async def post(records: int, headers: dict[str, str]) -> tuple[int, str, str]:
        task = {
            "source": {"plugin": "bench", "records": records},
            "sink": {"plugin": "discard"},
            "tenant": "keys",
        }
        async with http.post("/v1/tasks", json=task, headers=headers) as response:
            return response.status, response.headers["Location"], response.headers["Idempotency-Key"]

    answers = await asyncio.gather(*(post(records, {}) for records in range(1, 9)))
    assert len({location for status, location, _ in answers if status == 201}) == 8
    for records, (_, location, key) in enumerate(answers, 1):
        assert await post(records, {"Idempotency-Key": key}) == (200, location, key)


async def test_a_named_task_is_found_by_name_and_keeps_its_spec(client: AsyncClient) -> None:
    named = {**VALID_TASK, "name": "mine", "tenant": "found"}
    submitted = await client.submit_task(named)
    assert (await client.submit_task(named)).id == submitted.id
    assert (await client.get_task("mine", tenant="found")).id == submitted.id
    with pytest.raises(ProblemError) as caught:
        await client.submit_task({**named, "priority": 9})
    assert caught.value.problem.status == 409


async def test_every_error_comes_with_the_request_id(http: ClientSession) -> None:
    bad = {**VALID_TASK, "sink": {"plugin": "discrad"}, "priority": 12}
    async with http.post("/v1/tasks", json=bad, headers={"X-Request-Id": "abc"}) as response:
        assert response.status == 422
        assert response.content_type == "application/problem+json"
        problem = msgspec.json.decode(await response.read(), type=Problem)
    assert [item.pointer for item in problem.errors] == ["/priority", "/sink/plugin"]
    assert problem.request_id == response.headers["X-Request-Id"] == "abc"
    assert not problem.state_changed


@pytest.mark.parametrize("spec", [VALID_TASK, {**VALID_TASK, "name": "two-disks"}])
async def test_unreachable_durability_gets_503_also_when_repeated(http: ClientSession, spec: dict[str, Any]) -> None:
    """The same request again was taken as if its task lay on two disks."""
    key = {"Idempotency-Key": f"two-disks/{spec.get('name')}"}
    for _ in range(2):
        async with http.post("/v1/tasks?durability=2", json=spec, headers=key) as response:
            assert response.status == 503
            assert (await response.json(content_type=None))["state_changed"], "it was accepted and runs"


@pytest.mark.costly
async def test_a_filter_controls_many_tasks_at_once(client: AsyncClient, http: ClientSession) -> None:
    await client.submit_bulk(encode_lines(*({**YEARLY_TASK, "tenant": f"many{number % 2}"} for number in range(10))))
    assert await client.control_tasks("pause", tenant="many0") == 5
    assert await client.control_tasks("cancel", tenant="many0", state=["paused"]) == 5
    assert await client.control_tenant("many1", "pause") == 5
    assert await client.control_tenant("many1", "resume") == 5
    assert await client.control_tasks("pause", tenant="many1") == 5
    assert await client.control_tasks("resume", all=True) >= 5
    assert {task.state async for task in client.iter_tasks(tenant="many1")} == {"scheduled"}
    async with http.post("/v1/tasks:cancel", json={}) as response:
        assert response.status == 400
        assert "all=true" in (await response.json(content_type=None))["detail"]
    async with http.post("/v1/tasks:explode?all=true", json={}) as response:
        assert response.status == 404


async def test_a_batch_answers_each_line(client: AsyncClient) -> None:
    named = {**VALID_TASK, "name": "mine", "tenant": "lines"}
    answer = await client.submit_bulk(
        encode_lines(
            VALID_TASK,
            {**VALID_TASK, "priority": 10},
            b"",
            named,
            b"nonsense",
            VALID_TASK,
            {**VALID_TASK, "tenant": "lines"},
        )
    )
    assert answer.accepted == 4
    assert [task is not None for task in answer.ids] == [True, False, False, True, False, True, True]
    assert len(set(answer.ids) - {None}) == 4
    assert [(line.line, line.problem.errors[0].pointer) for line in answer.rejected] == [
        (2, "/priority"),
        (5, ""),
    ]
    assert answer.durability == 1
    assert (await client.get_task("mine", tenant="lines")).id == answer.ids[3]


@pytest.mark.costly
async def test_a_batch_sent_again_is_the_same_tasks(client: AsyncClient) -> None:
    body = encode_lines(*({**VALID_TASK, "tenant": "again", "priority": number % 10} for number in range(600)))
    first = await client.submit_bulk(body, key="k")
    again = await client.submit_bulk(body + b"\n", key="k")
    assert first.accepted == len(set(first.ids)) == 600
    assert {task.id async for task in client.iter_tasks(tenant="again")} == set(first.ids)
    assert again == first


async def test_a_refused_name_does_not_block_other_lines_of_a_batch(client: AsyncClient) -> None:
    named = {**VALID_TASK, "name": "kept"}
    await client.submit_task(named)
    answer = await client.submit_bulk(encode_lines({**named, "priority": 1}, VALID_TASK))
    assert [task is not None for task in answer.ids] == [False, True]
    assert answer.rejected[0].problem.status == 409


@pytest.mark.costly
async def test_many_names_in_one_batch_do_not_all_wait_for_the_disk_together(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit, now, most = TaskSubmits.submit_tasks, 0, 0

    async def counted(*arguments: Any, **named: Any) -> Any:
        nonlocal now, most
        now += 1
        most = max(most, now)
        try:
            return await submit(*arguments, **named)
        finally:
            now -= 1

    monkeypatch.setattr(TaskSubmits, "submit_tasks", counted)
    count = 3 * MAX_CONCURRENT_SUBMITS
    answer = await client.submit_bulk(encode_lines(*({**VALID_TASK, "name": f"n{number}"} for number in range(count))))
    assert answer.accepted == count
    assert most == MAX_CONCURRENT_SUBMITS


@pytest.mark.costly
@pytest.mark.parametrize(
    ("body", "headers", "status"),
    [
        (b"x" * (300 * 1024), NDJSON_HEADERS, 413),
        ((b"x" * 1000 + b"\n") * 17000, NDJSON_HEADERS, 413),
        (b"\n" * 100_001, NDJSON_HEADERS, 413),
        (b"{}", {"Content-Type": "application/json"}, 415),
        (b"no gzip", {**NDJSON_HEADERS, "Content-Encoding": "gzip"}, 400),
        (b"{}", {**NDJSON_HEADERS, "Idempotency-Key": "a b"}, 400),
    ],
)
async def test_an_oversized_or_malformed_batch_is_refused(
    http: ClientSession, body: bytes, headers: dict[str, str], status: int
) -> None:
    async with http.post("/v1/tasks/bulk", data=io.BytesIO(body), headers=headers) as response:
        assert response.status == status


@pytest.mark.parametrize(
    ("path", "media", "body"),
    [
        ("/v1/tasks", "application/json", encode_lines(VALID_TASK)),
        ("/v1/tasks", "application/toml", format_task_file(VALID_TASK).encode()),
        ("/v1/tasks/bulk", "application/x-ndjson", encode_lines(VALID_TASK, VALID_TASK)),
    ],
    ids=["json", "toml", "bulk"],
)
async def test_a_body_may_have_a_byte_order_mark(http: ClientSession, path: str, media: str, body: bytes) -> None:
    async with http.post(path, data=b"\xef\xbb\xbf" + body, headers={"Content-Type": media}) as response:
        assert response.ok
        assert not (await response.json()).get("rejected")


async def test_a_task_file_without_its_content_type_is_told_the_right_one(http: ClientSession) -> None:
    async with http.post("/v1/tasks", data=b'name = "orders"') as response:
        assert response.status == 400
        assert "Content-Type: application/toml" in (await response.json())["detail"]


async def test_the_task_list_is_paginated(client: AsyncClient, http: ClientSession) -> None:
    await client.submit_bulk(encode_lines(*({**VALID_TASK, "tenant": f"page{number % 2}"} for number in range(25))))
    page = await client.list_tasks(tenant="page0", limit=10)
    assert len(page.items) == 10
    rest = await client.list_tasks(tenant="page0", limit=10, cursor=page.next)
    assert len(rest.items) == 3
    assert rest.next is None
    tenants = [task.tenant async for task in client.iter_tasks()]
    assert (tenants.count("page0"), tenants.count("page1")) == (13, 12)
    assert not (await client.list_tasks(tenant="page0", state=["failed", "paused"])).items
    lines_only = {"Accept": "application/x-ndjson"}
    async with http.get("/v1/tasks?tenant=page0&limit=10", headers=lines_only) as response:
        assert len((await response.read()).splitlines()) == 10
        assert response.headers["X-Collect-Next"] == page.next


@pytest.mark.costly
async def test_sorting_holds_across_pages(client: AsyncClient) -> None:
    """Each node sorts its part, and the parts are merged."""
    for number, priority in enumerate((3, 9, 1, 9, 5)):
        await client.submit_task({**YEARLY_TASK, "tenant": "order", "name": f"n{number}", "priority": priority})
    await wait_for_task(
        client, (await client.submit_task({**VALID_TASK, "tenant": "order", "name": "n5", "priority": 0})).id
    )
    pages, cursor = [], None
    for _ in range(3):
        page = await client.list_tasks(tenant="order", sort="-priority", limit=2, cursor=cursor)
        pages.append([task.priority for task in page.items])
        cursor = page.next
    assert (pages, cursor) == ([[9, 9], [5, 3], [1, 0]], None)
    names = [task.name for task in (await client.list_tasks(tenant="order", sort="name")).items]
    assert names == [f"n{number}" for number in range(6)]
    for sort in ("next", "-next"):
        last = (await client.list_tasks(tenant="order", sort=sort)).items[-1]
        assert last.name == "n5", "it has no next run"


@pytest.mark.costly
async def test_a_sorted_list_sees_all_tasks(client: AsyncClient) -> None:
    crowd = {**VALID_TASK, "tenant": "sorted"}
    await client.submit_bulk(encode_lines(*[crowd] * 2500, *[{**crowd, "priority": 9}] * 3))
    page = await client.list_tasks(tenant="sorted", sort="-priority", limit=4)
    assert [task.priority == 9 for task in page.items] == [True, True, True, False]
    last = await client.list_tasks(tenant="sorted", sort="priority", limit=10, cursor="2500")
    assert ({task.id for task in last.items}, last.next) == ({task.id for task in page.items[:3]}, None)


@pytest.mark.slow
async def test_the_streams_of_all_tasks_are_listed_problems_first(node: RunningNode, client: AsyncClient) -> None:
    with closing(sqlite3.connect(node.root / "listed.db")) as db:
        db.executescript("".join(f"CREATE TABLE {name} AS SELECT 1 AS id;" for name in ("ant", "bee", "cat")))
    (node.root / "listed.jsonl").write_text('{"n": 1}\nbroken\n')
    sources = {"db": {"plugin": "sql", "url": "sqlite:listed.db"}, "file": {"plugin": "jsonl", "path": "listed.jsonl"}}
    for name, source in sources.items():
        spec = {"name": f"listed-{name}", "source": source, "sink": {"plugin": "csv", "path": f"listed-{name}"}}
        task = await wait_for_task(client, (await client.submit_task(spec)).id)
    assert task.run is not None
    await client.control_task(task.id, "retry", {"dead_letters": True})
    replayed = await wait_for_task(client, task.id)
    assert replayed.copied_at == task.run.started_at
    first = await client.list_streams(search="LISTED-", limit=3)
    second = await client.list_streams(search="LISTED-", limit=3, cursor=first.next)
    assert (first.tones, second.next) == ({"warning": 1, "good": 3}, None)
    assert [(row.name, row.status, row.sinks[0].place) for row in (*first.items, *second.items)] == [
        ("", "partial", "listed-file"),
        *((name, "succeeded", f"listed-db/{name}") for name in ("ant", "bee", "cat")),
    ]
    assert first.items[0].copied_at == task.run.started_at
    assert [row.name for row in (await client.list_streams(search="sqlite listed bee")).items] == ["bee"]


@pytest.mark.costly
async def test_skipped_tables_come_last_and_each_status_is_a_filter(
    node: RunningNode, client: AsyncClient, http: ClientSession
) -> None:
    with closing(sqlite3.connect(node.root / "picked.db")) as db:
        db.executescript("CREATE TABLE ant AS SELECT 1 AS id; CREATE TABLE bee AS SELECT 1 AS id")
    source = {"plugin": "sql", "url": "sqlite:picked.db"}
    sink = {"plugin": "csv", "path": "picked"}
    await client.run({"name": "picked", "source": source, "sink": sink, "streams": {"ant": {"skip": True}}})
    for query, names in {"sort=status": ["bee", "ant"], "sort=age": ["bee", "ant"], "status=skipped": ["ant"]}.items():
        page = await (await http.get(f"/v1/streams?task=picked&{query}")).json()
        assert [row["name"] for row in page["items"]] == names
        assert [*page["statuses"].items()] == [("succeeded", 1), ("skipped", 1)]


@pytest.mark.costly
async def test_a_table_is_green_only_if_its_copy_is_whole_and_as_the_task_says(
    node: RunningNode, client: AsyncClient
) -> None:
    def change_source(script: str) -> None:
        with closing(sqlite3.connect(node.root / "amber.db")) as db:
            db.executescript(script)

    async def list_statuses() -> dict[str, str]:
        rows = (await client.list_streams(search="amber")).items
        assert all((row.tone == "good") == (row.status == "succeeded") == (row.error is None) for row in rows)
        return {row.name: row.status for row in rows}

    change_source("".join(f"CREATE TABLE {name} AS SELECT 1 AS id, 'a' AS email;" for name in ("ant", "bee")))
    spec = {
        "name": "amber",
        "source": {"plugin": "sql", "url": "sqlite:amber.db"},
        "sink": {"plugin": "csv", "path": "amber"},
        "transform": [{"plugin": "fields", "mask": {"email": "redact"}}],
    }
    await client.run(spec)
    await client.apply(
        spec | {"priority": 7, "streams": {"bee": {"transform": [{"plugin": "fields", "set": {"n": 1}}]}}}
    )
    assert await list_statuses() == {"ant": "succeeded", "bee": "outdated"}
    await client.apply(spec | {"sink": {"plugin": "csv", "path": "amber-new"}})
    assert await list_statuses() == {"ant": "outdated", "bee": "outdated"}
    change_source("ALTER TABLE ant ADD COLUMN contact text; CREATE TABLE cat AS SELECT * FROM bee")
    await client.run("amber")
    assert await list_statuses() == {"ant": "held back", "bee": "succeeded", "cat": "held back"}


@pytest.mark.costly
async def test_failures_are_grouped_by_cause(node: RunningNode, client: AsyncClient, http: ClientSession) -> None:
    files = [node.root / f"{name}.csv" for name in ("apples", "pears")]
    for file in files:
        file.write_text("id\n1\n")
        source = {"plugin": "csv", "path": file.name}
        task = await client.submit_task({**YEARLY_TASK, "tenant": "broken", "name": file.stem, "source": source})
        file.unlink()
        await client.control_task(task.id, "run")
    async with asyncio.timeout(HANG_TIMEOUT):
        while len((await client.list_tasks(tenant="broken", last_run="failed")).items) < 2:
            await asyncio.sleep(0.05)
    async with http.get("/v1/failures") as response:
        groups = (await response.json())["groups"]
    (group,) = [group for group in groups if "apples" in group["tasks"].values()]  # other tests share the node
    assert sorted(group["tasks"].values()) == ["apples", "pears"]
    assert group["count"] == 2
    assert "path …: no such file" in group["cause"]

    async def list_names(**filters: Any) -> list[str | None]:
        return [task.name for task in (await client.list_tasks(sort="name", **filters)).items]

    assert await list_names(error=group["cause"]) == ["apples", "pears"]
    assert await list_names(error="pears.csv") == ["pears"]
    assert await list_names(batch="unknown") == []


@pytest.mark.parametrize(
    ("query", "words"),
    [
        ("sort=colour", "is not a sort order"),
        ("sort=name&cursor=x", "cursor"),
        ("state=runing", "unknown state"),
        ("sttate=failed", "did you mean 'state'"),
        ("batch=", "is empty"),
        ("limit=0", "from 1 to 1000"),
        ("limit=x", "whole number"),
    ],
)
async def test_an_invalid_filter_gets_400_with_the_reason(http: ClientSession, query: str, words: str) -> None:
    async with http.get(f"/v1/tasks?{query}") as response:
        assert response.status == 400
        assert words in (await response.json(content_type=None))["detail"]


@pytest.mark.costly
async def test_shards_come_in_pages(
    client: AsyncClient, http: ClientSession, partial: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = await client.list_shards(partial.id)
    async with http.get(f"/v1/tasks/{partial.id}/shards?limit=3") as first:
        following = first.links["next"]["url"]
    async with http.get(following) as last:
        assert [shard["id"] for shard in await last.json()] == [whole[3].id]
        assert not last.links
    monkeypatch.setattr("node.services.tasks.queries.read.MAX_LIMIT", 2)
    monkeypatch.setattr("collect_node.client.client.SHARDS_PER_PAGE", 2)
    assert await client.list_shards(partial.id) == whole


@pytest.mark.costly
async def test_runs_shards_errors_and_dead_letters_can_be_read(
    client: AsyncClient, http: ClientSession, partial: Task
) -> None:
    task = partial.id
    (run,) = await client.list_runs(task)
    assert (run.state, run.records.written, run.records.dead) == ("partial", 3, 1100)
    assert {shard.run for shard in await client.list_shards(task, run=run.id)} == {run.id}
    async with http.get(f"/v1/tasks/{task}/shards?run=none") as response:
        assert response.status == 404
        assert "has no run 'none'" in await response.text()
    assert {error.code for error in await client.list_errors(task)} == {"malformed"}
    assert (await client.explain_task(task)).reasons[0] == "it has ended: partial"
    page = await client.list_dead_letters(task, limit=2)
    assert [letter.record for letter in page.items] == ["broken", "broken"]
    async with http.get(f"/v1/tasks/{task}/dead-letters", headers={"Accept": "application/x-ndjson"}) as response:
        letters = {msgspec.json.decode(line)["id"] for line in (await response.read()).splitlines()}
        assert len(letters) == 1100
    for part in ("", "/runs", "/shards", "/coverage", "/errors", "/dead-letters", "/why", "/export"):
        async with http.get(f"/v1/tasks/none{part}") as response:
            assert response.status == 404
            assert response.content_type == "application/problem+json"


@pytest.mark.usefixtures("partial")
async def test_coverage_lists_the_gaps_of_a_range(client: AsyncClient) -> None:
    spec = {**YEARLY_TASK, "mode": "range", "range": {"field": "n", "from": 0, "to": 9}}
    spec["source"] = {"plugin": "jsonl", "path": "partial.jsonl"}
    coverage = await client.get_coverage((await client.submit_task(spec)).id)
    assert (coverage.wanted, coverage.covered, coverage.gaps) == ([0, 9], [], [[0, 9]])


async def test_an_export_returns_the_published_rows(client: AsyncClient, partial: Task, tmp_path: Path) -> None:
    await client.export_records(partial.id, tmp_path / "rows")
    assert (tmp_path / "rows").read_bytes() == b'{"n":0}\n{"n":1}\n{"n":2}\n'
    with pytest.raises(ProblemError):
        await client.export_records("none", tmp_path / "none")


async def test_one_task_is_paused_resumed_retried_and_deleted(client: AsyncClient) -> None:
    task = await client.submit_task(YEARLY_TASK)
    assert (await client.control_task(task.id, "pause")).state == "paused"
    assert (await client.control_task(task.id, "resume", if_match=1)).revision == 2
    with pytest.raises(ProblemError) as caught:
        await client.control_task(task.id, "cancel", if_match=1)
    assert caught.value.problem.status == 412
    changed = await client.control_task(task.id, "retry", {"strategy": "fixed", "attempts": 7, "delay": "2m"})
    assert changed.spec["retry"] == {"strategy": "fixed", "attempts": 7, "delay": 120.0}
    assert (await client.control_task(task.id, "delete")).id == task.id
    with pytest.raises(ProblemError, match="was deleted"):
        await client.get_task(task.id)


async def test_a_scheduled_task_runs_now_and_stays_scheduled(client: AsyncClient) -> None:
    task = await client.submit_task(YEARLY_TASK)
    assert task.state == "scheduled"
    await client.control_task(task.id, "run")
    async with asyncio.timeout(HANG_TIMEOUT):
        while not (runs := await client.list_runs(task.id)) or runs[0].state != "succeeded":
            await asyncio.sleep(0.05)
    assert (await client.get_task(task.id)).state == "scheduled"


async def test_patch_and_replace_change_a_task_or_are_refused(client: AsyncClient) -> None:
    task = await client.submit_task({**YEARLY_TASK, "limits": {"shards": 3, "concurrency": 2}})
    changed = await client.update_task(task.id, {"priority": 9, "limits": {"rate": "600/m", "shards": None}})
    assert (changed.priority, changed.spec["limits"]) == (9, {"rate": 10.0, "concurrency": 2})
    again = await client.update_task(task.id, {"limits": {"concurrency": 4}})
    assert again.spec["limits"] == {"rate": 10.0, "concurrency": 4}, "an earlier change stays"
    assert (await client.update_task(task.id, {"retry": {"attempts": 7}})).spec["retry"] == {"attempts": 7}
    replaced = await client.replace_task(task.id, {**YEARLY_TASK, "priority": 1})
    assert replaced.spec["priority"] == 1
    wrong: list[Any] = [
        {"priority": 10},
        {"limits": {"rate": "x"}},
        {"name": "x"},
        [],
        {"retry": {"delay": "x"}},
    ]
    for changes in wrong:
        with pytest.raises(ProblemError) as caught:
            await client.update_task(task.id, changes)
        assert caught.value.problem.status == 422
    with pytest.raises(ProblemError):
        await client.replace_task(task.id, {"sink": []})


@pytest.mark.costly
async def test_verify_streams_findings_and_ends_with_the_summary(
    node: RunningNode, client: AsyncClient, partial: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.verify.verifier.RECHECK_DELAY", 0.01)
    (node.root / "partial" / "_manifest.json").unlink()
    for repair in (False, True):
        lines = [line async for line in client.verify_data(repair=repair, deep=True)]
        (finding,) = (line.finding for line in lines if line.finding is not None)
        assert (finding.task, finding.what, finding.repaired) == (partial.id, "is missing", repair)
        assert [line.stage for line in lines][-1:] == ["end"]
        assert lines[-1].summary is not None
        assert lines[-1].summary.differences == (not repair)


async def test_a_verification_that_is_refused_is_a_problem(client: AsyncClient) -> None:
    lines = client.stream_lines("POST", "/v1/verify", VerifyLine, query={"deep": "perhaps"})
    with pytest.raises(ProblemError, match="deep: must be true or false"):
        _ = [line async for line in lines]

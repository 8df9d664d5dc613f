"""Commands for all tasks of a batch, through the HTTP API of real nodes."""

from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node import AsyncClient, ProblemError, Unconfirmed
from collect_node.schema.cluster import MatchCount
from node.base.clock import read_wall_ms
from node.core import user_facts
from node.startup.app import NodeApp
from sharding.ids import parse_task_id
from tests.node.running import RunningNode, get_join_token, make_local_config, wait_for_task, wait_until_ready
from tests.support.waiting import wait_until

QUICK: dict[str, Any] = {"source": {"plugin": "bench"}, "sink": [{"plugin": "discard"}]}


async def store_batch(app: NodeApp, tenant: str, batch: str, specs: list[dict[str, Any]]) -> list[str]:
    """Store the tasks of a batch on the loop of a node, and return their ids."""
    raws = [msgspec.json.encode({**spec, "tenant": tenant}) for spec in specs]
    origin = user_facts.SubmitOrigin(node=app.me, writer=app.core.writer, batch=batch)
    ids = []
    for part in user_facts.split_submit(raws, tenant=tenant, key=batch, region=app.core.config.region):
        facts = user_facts.build_submit_facts(part, origin, tenant=tenant, key=batch, now_ms=read_wall_ms())
        await app.driver.write_facts(part.slot, facts)
        ids += part.ids
    return ids


async def count_states(client: AsyncClient, tenant: str, batch: str) -> dict[str, int]:
    return Counter([task.state async for task in client.iter_tasks(tenant=tenant, batch=batch)])


async def test_a_batch_is_steered_with_one_fact_for_each_submission(node: RunningNode, client: AsyncClient) -> None:
    await client.control_tenant("steered", "pause")
    await client.control_tenant("bystander", "pause")
    ids = node.run(store_batch(node.app, "steered", "big", [QUICK] * 600))
    (other,) = node.run(store_batch(node.app, "steered", "small", [QUICK]))
    (foreign,) = node.run(store_batch(node.app, "bystander", "big", [QUICK]))
    big: dict[str, Any] = {"tenant": "steered", "batch": "big"}

    assert await client.control_tasks("pause", **big) == 600
    assert await client.control_tasks("prioritize", {"priority": 9}, **big) == 600
    await client.control_tenant("steered", "resume")
    assert (await wait_for_task(client, other)).priority != 9
    assert await count_states(client, "steered", "big") == {"paused": 600}
    last = await client.get_task(ids[-1])
    assert (last.priority, last.revision, last.reason) == (9, 2, "paused")
    first = parse_task_id(ids[0])
    assert first is not None
    stored = node.app.core.replicator.ledgers[first.slot].submissions[first.submission]
    assert (len(stored.bulk_commands), stored.tasks) == (2, {})

    await client.control_task(ids[0], "resume")
    await wait_for_task(client, ids[0])
    assert await client.control_tasks("cancel", **big) == 599
    assert len((await client.list_tasks(state=["cancelled"], limit=1000, **big)).items) == 599
    assert await client.control_tasks("retry", **big) == 0, "none has failed"

    async def archive_first() -> None:
        compactor = node.app.driver.compactor
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(compactor, "policy", compactor.policy._replace(settled=-1.0))
            compactor.compact_slot(first.slot)
        row = compactor.find_archived_row(first.slot, first.submission)
        assert row is not None
        assert row.states == {"succeeded": 1, "cancelled": 499}

    node.run(archive_first())
    assert await client.control_tasks("delete", state=["cancelled"], **big) == 599
    assert await count_states(client, "steered", "big") == {"succeeded": 1}
    with pytest.raises(ProblemError, match="was deleted"):
        await client.get_task(ids[1])
    assert (await client.get_task(foreign)).revision == 0


async def test_counts_follow_a_pause_and_a_cancelled_batch_starts_no_callback(client: AsyncClient) -> None:
    waiting = {**QUICK, "tenant": "counted", "schedule": "2999-01-01T00:00:00Z"}
    lines = [msgspec.json.encode(spec) for spec in (*[waiting] * 20, {**waiting, "name": "by-itself"})]
    assert not (await client.submit_bulk(b"\n".join(lines), batch="later")).rejected
    callback = await client.submit_task({**QUICK, "tenant": "counted", "after_batch": "later"})

    async def count_batch() -> dict[str, int]:
        counts = (await client.get_batch("later", tenant="counted")).tasks
        for state, count in counts.items():
            assert len((await client.list_tasks(tenant="counted", batch="later", state=[state])).items) == count
        return counts

    assert await count_batch() == {"pending": 21}
    await client.control_tenant("counted", "pause")
    assert await count_batch() == {"paused": 21}
    await client.control_tenant("counted", "resume")
    assert await count_batch() == {"pending": 21}

    assert await client.control_tasks("cancel", tenant="counted", batch="later") == 21
    assert await count_batch() == {"cancelled": 21}
    ended = await wait_for_task(client, callback.id)
    assert ended.state == "cancelled"
    assert "the batch later was cancelled" in (ended.reason or "")


@pytest.mark.parametrize("empty", [{"name": ""}, {"last_run": ""}, {"state": [""]}, {"error": ""}])
async def test_an_empty_filter_does_not_widen_a_delete(
    node: RunningNode, client: AsyncClient, empty: dict[str, Any]
) -> None:
    (parameter,) = empty
    tenant = f"empty-{parameter}".replace("_", "-")
    await client.control_tenant(tenant, "pause")
    node.run(store_batch(node.app, tenant, "kept", [QUICK] * 2))

    with pytest.raises(ProblemError, match=f"{parameter}.* is empty"):
        await client.control_tasks("delete", tenant=tenant, batch="kept", yes=True, **empty)
    assert await count_states(client, tenant, "kept") == {"paused": 2}


async def test_tasks_with_one_error_are_retried_and_dead_letters_are_not_deleted_unasked(
    node: RunningNode, client: AsyncClient
) -> None:
    (node.root / "steer-bad.jsonl").write_text('{"n":0}\nbroken\n')
    names = ("steer-bad", "steer-late", "steer-never")
    specs = [{**QUICK, "source": {"plugin": "jsonl", "path": f"{name}.jsonl"}} for name in names]
    ids = node.run(store_batch(node.app, "default", "troubled", [*specs, QUICK]))
    assert [(await wait_for_task(client, task)).state for task in ids] == ["partial", "failed", "failed", "succeeded"]

    (node.root / "steer-late.jsonl").write_text('{"n":0}\n')
    assert await client.control_tasks("prioritize", {"priority": 1}, batch="troubled", error="steer-late") == 1
    assert await client.control_tasks("retry", batch="troubled", error="steer-late") == 1
    retried = await wait_for_task(client, ids[1])
    assert (retried.state, retried.priority) == ("succeeded", 1)

    with pytest.raises(Unconfirmed, match="dead letter"):
        await client.control_tasks("delete", batch="troubled")
    assert sum((await count_states(client, "default", "troubled")).values()) == 4
    assert await client.control_tasks("delete", batch="troubled", yes=True) == 4
    assert await count_states(client, "default", "troubled") == {}


@pytest.mark.parametrize("action", ["pause", "retry", "delete"])
async def test_an_unknown_batch_is_not_found(node: RunningNode, client: AsyncClient, action: str) -> None:
    node.run(store_batch(node.app, "spelled", f"big-{action}", [QUICK]))
    for tenant, batch in ((None, "bgi"), ("another", f"big-{action}")):
        with pytest.raises(ProblemError, match=f"there is no batch '{batch}'") as refused:
            await client.control_tasks(action, tenant=tenant, batch=batch, yes=True)
        assert refused.value.problem.status == 404
    assert await client.control_tasks(action, batch=f"big-{action}", state=["failed"], yes=True) == 0


@pytest.mark.parametrize("body", [{}, {"priority": 10}])
async def test_a_wrong_priority_is_refused(client: AsyncClient, body: dict[str, int]) -> None:
    with pytest.raises(ProblemError, match="priority"):
        await client.control_tasks("prioritize", body, batch="any")


@pytest.mark.costly
async def test_a_replica_keeps_the_pause_for_a_silent_steward_and_the_answer_names_it(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            apps.append(NodeApp(make_local_config(tmp_path, name), join=get_join_token(apps[0]) if apps else None))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop)
        await wait_until_ready(*apps)
        client = await stack.enter_async_context(AsyncClient([apps[0].url]))
        await client.control_tenant("default", "pause")
        for number in range(12):
            await store_batch(apps[0], "default", f"part-{number}", [QUICK] * 3)

        async def send_command(action: str) -> MatchCount:
            return await client.request("POST", f"/v1/tasks:{action}", MatchCount, json={}, query={"all": True})

        assert await send_command("resume") == MatchCount(told=36)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(apps[0].host.rpc, "_send", lambda *_: False)
            answer = await send_command("pause")
        assert (answer.told, answer.unconfirmed) == (36, ["second"])

        def count_paused(app: NodeApp) -> int:
            ledgers = app.core.replicator.ledgers.values()
            return sum(len(entry.bulk_state.paused) for ledger in ledgers for entry in ledger.submissions.values())

        await wait_until(lambda: count_paused(apps[1]) == 36, "the second node has the pause")

"""The synchronous client, and the methods that do whole jobs, against a real node."""

import asyncio
import inspect
import multiprocessing
import pickle
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, TypeVar, assert_type

import pytest

from collect_node import (
    AsyncClient,
    Client,
    ClientError,
    InvalidInput,
    ProblemError,
    RunFailed,
    RunResult,
    Unconfirmed,
    Unreachable,
    WaitTimeout,
)
from collect_node.schema.spec import TaskFile
from tests.node.running import RunningNode, module_node
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["module_node"]
E = TypeVar("E", bound=ClientError)
BENCH: dict[str, Any] = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
SLOW: dict[str, Any] = {**BENCH, "source": {"plugin": "bench", "records": 1000}, "limits": {"rate": "20/s"}}


@pytest.fixture
def client(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> Client:
    monkeypatch.setenv("COLLECT_URL", node.url)
    return Client()


def copy_by_pickle(error: E) -> E:
    twin: E = pickle.loads(pickle.dumps(error))
    assert (type(twin), str(twin), vars(twin)) == (type(error), str(error), vars(error))
    return twin


def test_both_clients_have_the_same_methods() -> None:
    """If this fails, add a line for the new method to `Client`."""
    names = {name for name in dir(AsyncClient) if not name.startswith("_")} - {"download_file", "stream_lines"}
    assert names - set(dir(Client)) == set()
    assert inspect.signature(Client) == inspect.signature(AsyncClient)
    assert Client.run.__doc__ == AsyncClient.run.__doc__


@pytest.mark.costly
def test_the_result_counts_each_stream(node: RunningNode, client: Client) -> None:
    with closing(sqlite3.connect(node.root / "shop.db")) as db:
        db.executescript("""
            create table a (id integer primary key); insert into a values (1), (2), (3);
            create table b (id integer primary key); insert into b values (1);
        """)
        source = {"plugin": "sql", "url": "sqlite:default:shop.db", "schema": "main"}
        spec = {"name": "shop", "source": source, "sink": {"plugin": "jsonl", "path": Path("shop")}}
        first = client.run(spec)
        db.executescript("insert into b values (2)")
    assert_type(first, RunResult)
    assert (first.state, first.records, first.dead_letters, first.error) == ("succeeded", 4, 0, None)
    assert first.seconds > 0
    assert {stream.name: stream.records for stream in client.run("shop").streams} == {"a": 3, "b": 2}
    assert len(client.list_runs("shop")) == 2
    (task,) = first.tasks
    task.started_run = client.list_runs("shop")[0].id
    assert {stream.name: stream.records for stream in client.wait(task).streams} == {"a": 3, "b": 1}


@pytest.mark.costly
def test_apply_takes_files_and_structs_and_protects_the_cursor(
    node: RunningNode, client: Client, tmp_path: Path
) -> None:
    (node.root / "grows.jsonl").write_text('{"n":1,"m":1}\n')
    text = """name = "grows"
        mode = "incremental"
        incremental.field = "n"
        source = {plugin = "jsonl", path = "grows.jsonl"}
        sinks.lake = {plugin = "jsonl", path = "grows"}
    """
    (file := tmp_path / "task.toml").write_text(text)
    assert client.wait(client.apply(str(file))).records == 1
    assert client.run(file).records == 0
    file.write_text(text.replace('"n"', '"m"'))
    with pytest.raises(Unconfirmed, match=r"(?s)grows\.lake would start over.*yes=True"):
        client.apply(file)
    assert client.apply(file, yes=True)[0].spec["incremental"] == {"field": "m"}
    (task,) = client.apply(TaskFile(name="struct", source=BENCH["source"], sink=[BENCH["sink"]], priority=7))
    assert task.priority == 7
    for wrong, part in ((BENCH, "no name"), (tmp_path / "absent.toml", "cannot be read"), ({"a": object()}, "hold")):
        with pytest.raises(InvalidInput, match=part):
            client.apply(wrong)


@pytest.mark.costly
def test_failures_are_exceptions_with_their_cause(node: RunningNode, client: Client) -> None:
    spec = {"name": "fails", "source": {"plugin": "jsonl", "path": "fails.jsonl"}, "sink": {"plugin": "discard"}}
    (node.root / "fails.jsonl").touch()
    client.apply({**spec, "schedule": "0 0 1 1 *"})
    (node.root / "fails.jsonl").unlink()
    with pytest.raises(RunFailed, match=r"fails: .*fails\.jsonl") as failed:
        client.run("fails")
    assert copy_by_pickle(failed.value).result.state == "failed"
    assert failed.value.code not in ("failed", "error"), "the plugin's own code"
    (node.root / "fails.jsonl").write_text('{"n":1}\nbroken\n')
    with pytest.raises(RunFailed, match="1 dead letter") as partial:
        client.run("fails")
    assert partial.value.code == "dead-letters"
    assert "--dead-letters" in str(partial.value.remedy)
    assert client.wait("fails", check=False).dead_letters == 1
    with pytest.raises(ProblemError, match=r"(?s)/priority.*/shedule|/shedule.*/priority") as refused:
        client.submit({**BENCH, "priority": 99, "shedule": "every 1h"})
    assert "schedule" in str(copy_by_pickle(refused.value))
    with pytest.raises(Unreachable) as unreachable:
        Client("127.0.0.1:1").get_task("x")
    assert copy_by_pickle(unreachable.value).code == "unreachable"


@pytest.mark.costly
def test_a_wait_can_be_continued_after_a_timeout(client: Client) -> None:
    with pytest.raises(WaitTimeout) as late:
        client.run({**SLOW, "name": "late"}, timeout=0.1)
    client.update_task("late", {"limits": {"rate": 100_000}})
    assert client.wait(copy_by_pickle(late.value).result.tasks).records == 1000


def test_an_interrupted_call_leaves_no_thread(client: Client) -> None:
    main = threading.get_ident()
    with pytest.raises(KeyboardInterrupt):
        client.run({**SLOW, "name": "stopped"}, on_progress=lambda _: signal.pthread_kill(main, signal.SIGINT))
    assert "stopped" in (task.name for task in client.iter_tasks())
    client.delete_task("stopped")
    assert [thread for thread in threading.enumerate() if thread.name == "collect"] == []


@pytest.mark.costly
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_one_client_works_in_a_running_loop_in_threads_and_after_a_fork(client: Client) -> None:
    def count_records(_: int = 0) -> int:
        return client.wait(client.submit(BENCH)).records

    async def count_in_loop() -> int:
        return count_records()

    assert asyncio.run(count_in_loop()) == 10
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(count_records, range(8))) == [10] * 8
    child = multiprocessing.get_context("fork").Process(target=count_records)
    child.start()
    child.join(HANG_TIMEOUT)
    assert child.exitcode == 0
    assert count_records() == 10
    assert pickle.loads(pickle.dumps(client)).get_node_health()


async def test_async_with_gives_the_asynchronous_client(client: Client) -> None:
    async with client as asynchronous:
        assert (await asynchronous.wait(await asynchronous.submit(BENCH))).records == 10


def test_the_token_is_found_as_by_the_command(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECT_TOKEN", "wrong")
    with pytest.raises(ProblemError) as refused:
        Client(node.url).list_tasks()
    assert refused.value.problem.status == 401
    Client(node.url, "").list_tasks()

"""The programs that a function starts end with its task, and with its node."""

import contextlib
import signal

import psutil
import pytest

from tests.scenarios.mesh import Mesh, submit_task, wait_for_end, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.core]

FUNCTIONS = """
import concurrent.futures, multiprocessing, os, pathlib, subprocess, time
from collect_node.plugin import Permanent

def log(name, pid):
    with pathlib.Path(__file__).with_name(name).open("a") as file:
        print(pid, file=file)

def start(name):
    program = subprocess.Popen(["sleep", "900"])
    log(name, program.pid)
    return program

def read(config):
    log("workers", os.getpid())
    kind = config["kind"]
    if kind == "hangs":
        start(kind).wait()
    if kind == "leaks":
        start(kind)
    if kind in ("leaks", "fails"):
        raise Permanent("no such page")
    if kind == "waits":
        log(kind, os.getpid())
        while not pathlib.Path(__file__).with_name("go").exists():
            time.sleep(0.05)
    if kind in ("spawn", "forkserver"):
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(kind)) as pool:
            assert list(pool.map(square, range(3))) == [0, 1, 4]
    yield {"id": 1}

def square(number):
    return number * number

def change(row):
    start("transform").wait()
    return row
"""


@pytest.fixture
async def node(tmp_path):
    (tmp_path / "my-work.py").write_text(FUNCTIONS)
    mesh = Mesh(tmp_path, "a")
    settings = '[resources]\nworkers = 1\n[exec]\nfunctions = ["my-work.py:read", "my-work.py:change"]\n'
    mesh.config.write_text(mesh.config.read_text() + settings)
    async with mesh:
        yield mesh.nodes[0]


async def submit_call(node, kind, *, timeout=600, **fields):
    source = {"plugin": "python", "function": "my-work.py:read", "config": {"kind": kind}, "timeout": timeout}
    spec = {"source": source, "sink": {"plugin": "discard"}, "retry": {"attempts": 1}}
    return (await submit_task(node, spec | fields)).id


async def run_call(node, kind, **fields):
    return (await wait_for_end(node, await submit_call(node, kind, **fields))).state


async def read_pids(node, name):
    async def read():
        with contextlib.suppress(FileNotFoundError):
            return list(map(int, node.config.with_name(name).read_text().split()))

    return await wait_until(read, f"the function has written {name}")


def is_running(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


async def wait_for_exit(pids):
    async def have_ended():
        return not any(map(is_running, pids))

    await wait_until(have_ended, f"the processes {pids} have ended")


async def test_programs_end_with_their_task_and_the_other_tasks_are_not_repeated(node):
    waiting = await submit_call(node, "waits")
    [worker] = await read_pids(node, "waits")
    assert await run_call(node, "hangs", timeout=0.5) == "failed"

    async def has_new_worker():
        assert await run_call(node, "plain") == "succeeded"
        return (await read_pids(node, "workers"))[-1] != worker

    await wait_until(has_new_worker, "another worker takes the tasks")
    assert is_running(worker)
    node.config.with_name("go").touch()
    assert (await wait_for_end(node, waiting)).state == "succeeded"
    await wait_for_exit([worker, *await read_pids(node, "hangs")])
    assert await read_pids(node, "waits") == [worker]

    assert await run_call(node, "leaks") == "failed"
    await wait_for_exit(await read_pids(node, "leaks"))

    task = await submit_call(node, "plain", transform=[{"plugin": "python", "function": "my-work.py:change"}])
    programs = await read_pids(node, "transform")
    async with node.open_client() as client:
        await client.control_task(task, "cancel")
    await wait_for_exit(programs)


async def test_a_worker_stays_after_a_plain_failure_and_its_programs_end_with_a_killed_node(node):
    assert [await run_call(node, kind) for kind in ("fails", "spawn", "forkserver")] == ["failed"] + ["succeeded"] * 2
    await submit_call(node, "hangs")
    programs = await read_pids(node, "hangs")
    assert len(set(await read_pids(node, "workers"))) == 1

    node.send_signal(signal.SIGKILL)
    await wait_for_exit(programs)


async def test_a_worker_leaves_a_contended_core_to_its_node(node):
    assert await run_call(node, "plain") == "succeeded"
    [worker] = await read_pids(node, "workers")
    assert psutil.Process(worker).nice() == min(19, psutil.Process(node.pid).nice() + 5)

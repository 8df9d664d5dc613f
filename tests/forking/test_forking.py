"""A fork behaves as a real start does, which is the oracle here."""

import ctypes
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from tests.forking.client import ForkClient
from tests.forking.plugin import run_fork_server
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.shared.credentials.cloud import CLONE_NEWNET
from tests.scenarios.rights import needs_networks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt a fork")

DESCRIBE_PROCESS = """
import os, sys

def describe(row):
    facts = {"folder": os.getcwd(), "word": os.environ["WORD"], "umask": os.umask(0o27), "argv": str(sys.argv)}
    return row | facts | {"is_fork": "tests.forking.client" in sys.modules}
"""


@pytest.fixture(scope="module")
def client() -> Iterator[ForkClient]:
    with run_fork_server() as new_client, pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "_execute_child", None)  # restores the earlier one at the end
        new_client.patch_popen()
        yield new_client


@pytest.mark.costly
@pytest.mark.usefixtures("client")
def test_a_fork_has_the_surroundings_of_a_real_start(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(DESCRIBE_PROCESS)
    (tmp_path / "in.csv").write_text("id\n1\n")

    def describe_process(**variables: str) -> dict[str, object]:
        command = [*COMMAND, "in.csv", "-", "--transform", "own.py:describe"]
        environment = os.environ | {"WORD": "grüezi"} | variables
        return dict(json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment, umask=0o27)))

    real = describe_process(PYTHONPATH="elsewhere")
    assert not real["is_fork"]
    assert describe_process() == real | {"is_fork": True}


@pytest.mark.usefixtures("client")
def test_a_fork_fails_as_a_real_start_does() -> None:
    fork, real = (
        subprocess.run([*wrapper, *COMMAND, "--nonsense"], capture_output=True, check=False)
        for wrapper in ([], ["env"])
    )
    assert (fork.returncode, fork.stdout, fork.stderr) == (2, real.stdout, real.stderr)


@pytest.mark.usefixtures("client")
def test_a_fork_is_a_child_that_takes_signals() -> None:
    command = [COMMAND[0], "--arguments-from-stdin"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as fork:
        process = psutil.Process(fork.pid)
        assert process.ppid() == os.getpid()
        assert process.cmdline()[1:3] == command
        os.killpg(fork.pid, signal.SIGTERM)
        assert fork.wait() == -signal.SIGTERM


@pytest.mark.core
@pytest.mark.root
@needs_networks
@pytest.mark.usefixtures("client")
def test_a_program_stays_in_the_network_namespace_of_its_thread() -> None:
    def start_in_namespace() -> None:
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
        with subprocess.Popen([COMMAND[0], "--arguments-from-stdin"], stdin=subprocess.PIPE) as child:
            assert Path(f"/proc/{child.pid}/ns/net").readlink() == Path("/proc/thread-self/ns/net").readlink()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(start_in_namespace).result()

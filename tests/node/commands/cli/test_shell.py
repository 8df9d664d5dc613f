"""`collect` in a real shell: it waits for a node that is starting, and the shell completes its arguments."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.running import RunningNode
from tests.support.command_line import YEARLY, Capture, run_cli, write_task
from tests.support.ports import reserve_ports

pytestmark = pytest.mark.slow

COMPLETE = {
    "bash": """. <(collect completion bash); COMP_WORDS=($LINE); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        $(complete -p collect | awk '{print $(NF-1)}'); echo "${COMPREPLY[@]}" """,
    "fish": 'collect completion fish | source; complete --do-complete "$LINE"',
}


def run_shell(shell: str, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables}
    return subprocess.run([shell, "-c", script], env=environ, capture_output=True, text=True, timeout=200, check=False)


@pytest.mark.processes
def test_a_command_waits_for_a_starting_node_but_not_for_one_that_failed(tmp_path: Path) -> None:
    port = reserve_ports(1)
    Path("node.toml").write_text(f'http.bind = "127.0.0.1:{port}"\nmesh = {{bind = "127.0.0.1:0", mdns = false}}')
    script = f"""
        collect-node --data-dir {tmp_path}/data > node.log 2>&1 & collect submit {write_task("early")} --wait
        echo "exit $?"; kill $!; wait
        collect-node --data-dir /dev/null/data 2> node.log & collect list; echo "exit $?"
    """
    done = run_shell("bash", script, COLLECT_URL=f"127.0.0.1:{port}")
    assert [line for line in done.stdout.splitlines() if line.startswith("exit")] == ["exit 0", "exit 4"], done


@pytest.mark.parametrize("shell", COMPLETE)
def test_the_shell_completes_commands_and_task_names(shell: str, mesh: RunningNode, capsys: Capture) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    run_cli(capsys, "task", "apply", write_task("tabbed", **YEARLY))
    assert "pause" in run_shell(shell, COMPLETE[shell], LINE="collect task pa").stdout.split()
    assert "tabbed" in run_shell(shell, COMPLETE[shell], LINE="collect logs tab").stdout.split()

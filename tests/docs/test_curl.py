"""Runs the commands of the page about curl, each through another node than the one before."""

import asyncio
import itertools
import json
import os
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.plugins.sample_data import read_published_jsonl
from tests.scenarios.mesh import Mesh, wait_until
from tests.support.servers import find_program
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]


async def wait_for_printed_event(
    command: str, env: dict[str, str], file: Path, run_task: Callable[[], Awaitable[str]]
) -> None:
    """Run the task until the command prints the end of a run, because curl does not say when its stream has begun."""
    with file.open("w") as output:
        follower = await asyncio.create_subprocess_exec("sh", "-c", f"exec {command}", env=env, stdout=output)

    async def has_printed_end() -> bool:
        await run_task()
        return '"state":"succeeded"' in await asyncio.to_thread(file.read_text)

    try:
        await wait_until(has_printed_end, "curl prints the end of a run")
    finally:
        follower.terminate()
        await follower.wait()


async def test_a_task_is_controlled_through_any_node(tmp_path: Path) -> None:
    for program in ("curl", "jq"):
        find_program(program)
    blocks = read_blocks(DOCS / "develop" / "curl.md", "sh curl")
    submit, run, wait, log, pause, resume, retry, list_paused, follow, cancel, delete = blocks

    async with Mesh(tmp_path) as mesh:
        nodes = itertools.cycle(mesh.nodes)
        variables = {"PATH": os.environ["PATH"], "TOKEN": (mesh.nodes[0].data / "api.token").read_text().strip()}

        async def run_shell(script: str) -> str:
            env = variables | {"NODE": next(nodes).url}
            return await asyncio.to_thread(
                subprocess.check_output, ["sh", "-ec", script], env=env, text=True, timeout=HANG_TIMEOUT
            )

        async def request_wait(query: str) -> tuple[int, str | None]:
            url = f"$NODE/v1/tasks/sales/wait?{query}"
            output = await run_shell(f'curl -s --oauth2-bearer "$TOKEN" -w "%{{http_code}}" "{url}"')
            return int(output[-3:]), json.loads(output[:-3]).get("state")

        (mesh.root / "sales.csv").write_text("id\n1\n2\n")
        assert json.loads(await run_shell(submit))["name"] == "sales"
        assert await request_wait("timeout=1") == (202, "scheduled")
        assert await request_wait("timeout=1&run=unknown") == (404, None)

        variables["RUN"] = await run_shell(run + 'printf %s "$RUN"')
        await run_shell(wait)
        assert len(read_published_jsonl(mesh.root / "out/sales")) == 2
        assert "succeeded" in await run_shell(log)

        (mesh.root / "sales.csv").write_text("")
        failed = await run_shell(run + 'printf %s "$RUN"')
        assert await request_wait(f"run={failed}") == (200, "failed")
        assert await request_wait("run=$RUN") == (200, "succeeded")

        (mesh.root / "sales.csv").unlink()
        failed = await run_shell(run + 'printf %s "$RUN"')
        assert await request_wait(f"run={failed}") == (200, "failed")
        (mesh.root / "sales.csv").write_text("id\n3\n4\n5\n")
        retried = json.loads(await run_shell(retry))["started_run"]
        assert await request_wait(f"run={retried}") == (200, "succeeded")
        assert len(read_published_jsonl(mesh.root / "out/sales")) == 3

        async def is_listed() -> bool:
            return await run_shell(list_paused) == "sales\n"

        assert not await is_listed()
        assert json.loads(await run_shell(pause))["state"] == "paused"
        await wait_until(is_listed, "the paused task is listed")
        assert json.loads(await run_shell(resume))["state"] == "scheduled"

        env = variables | {"NODE": next(nodes).url}
        await wait_for_printed_event(follow, env, tmp_path / "events", lambda: run_shell(run + wait))

        assert json.loads(await run_shell(cancel))["state"] == "cancelled"
        await run_shell(delete)
        assert await request_wait("timeout=0") == (404, None)
        assert len(read_published_jsonl(mesh.root / "out/sales")) == 3

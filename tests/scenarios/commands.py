"""Runs the installed command `collect` against a node."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from tests.scenarios.mesh import Node

COLLECT = Path(sys.executable).with_name("collect")


async def run_collect(node: Node, *words: str) -> "subprocess.CompletedProcess[str]":
    """The command line, as a user has it."""
    command = [str(COLLECT), *words, "--url", node.url]
    env = os.environ | {"COLLECT_TOKEN": node.place.bearer} if node.place.bearer else None
    return await asyncio.to_thread(
        subprocess.run, command, env=env, capture_output=True, text=True, timeout=120, check=False
    )

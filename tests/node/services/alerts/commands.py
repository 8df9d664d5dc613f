"""Runs a command in a thread, so that the event loop of the test keeps running."""

import asyncio
import shlex

from node.commands.cli.app import run_command


async def run_cli(line: str) -> int:
    return await asyncio.to_thread(run_command, shlex.split(line))

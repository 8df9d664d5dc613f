"""The terminal of a reader of the guides. It runs commands in the current folder."""

import os
import pty
import re
import shlex
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

from node.commands.cli.app import run_command

COMMAND_TIMEOUT = 180
"""Seconds for one command on an overloaded machine."""


class Terminal:
    """Each method returns the exit code. `output` and `errors` have what the last command printed."""

    def __init__(self, capture: pytest.CaptureFixture[str]) -> None:
        self._capture = capture
        self._variables: dict[str, str] = {}
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.output = self.errors = ""

    def run_line(self, line: str) -> int:
        if line.startswith("collect top"):
            return self._run_top(line)
        if line.startswith("collect ") and " < " not in line:
            return self.run_collect(line.removeprefix("collect "))
        if line.startswith("collect-node"):
            return self._start_node(line)
        if assigned := re.fullmatch(r'(\w+)=(".*")', line):
            code = self._run_shell(f"printf %s {assigned[2]}")
            self._variables[assigned[1]] = self.output
            return code
        return self._run_shell(line)

    def run_collect(self, line: str) -> int:
        """In this process, because each start would take half a second."""
        words, _, file = line.partition(" > ")
        code = run_command(shlex.split(words))
        self.output, self.errors = self._capture.readouterr()
        if file:
            Path(file).touch(mode=0o600)
            Path(file).write_text(self.output)
        return code

    def _run_shell(self, line: str) -> int:
        command, environ = ["bash", "-eo", "pipefail", "-c", line], os.environ | self._variables
        done = subprocess.run(
            command, env=environ, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT
        )
        self.output, self.errors = done.stdout, done.stderr
        return done.returncode

    def _run_top(self, line: str) -> int:
        """Wait until the screen shows a task, then press q."""
        keyboard, screen = pty.openpty()
        command = ["timeout", str(COMMAND_TIMEOUT), "env", "TERM=xterm", "COLUMNS=120", "LINES=50", *line.split()]
        self.output = self.errors = ""
        with subprocess.Popen(command, stdin=screen, stdout=screen, stderr=screen) as top:
            os.close(screen)
            with suppress(OSError):  # the command has ended
                while shown := os.read(keyboard, 1 << 16):
                    self.output += shown.decode(errors="ignore")
                    if "weather" in self.output:
                        os.write(keyboard, b"q")
        os.close(keyboard)
        return top.returncode if "weather" in self.output else 1

    def _start_node(self, line: str) -> int:
        """Each node has a home folder of its own, as on another host. It keeps running only if it joins a mesh."""
        home = Path(f"host-{len(self.nodes)}").absolute()
        home.mkdir()
        environ = os.environ | {
            "HOME": str(home),
            "COLLECT_NODE__NAME": home.name,
            "COLLECT_HTTP__BIND": "127.0.0.1:0",
            "COLLECT_MESH__BIND": "127.0.0.1:0",
            "COLLECT_MESH__MDNS": "false",
            "COLLECT_GOSSIP__PROFILE": "local",
        }
        log, end = home / "node.log", time.monotonic() + COMMAND_TIMEOUT
        with log.open("w") as out:
            self.nodes.append(node := subprocess.Popen(shlex.split(line), env=environ, stdout=out, stderr=out))
        while node.poll() is None and "join others with" not in log.read_text():
            assert time.monotonic() < end, log.read_text()
            time.sleep(0.1)
        if "--join" not in line:
            node.terminate()
            node.wait(COMMAND_TIMEOUT)
        self.output, self.errors = log.read_text(), ""
        return node.poll() or 0

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
            node.wait()

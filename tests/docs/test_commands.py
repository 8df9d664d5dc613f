"""The commands of the guides work. Each page gets a node that has the tasks, files and settings that they name."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.app import build, run
from tests.docs.blocks import BLOCK, GUIDES
from tests.node.cli.conftest import PAUSES
from tests.node.running import RunningNode, ready
from tests.servers import program

COMMAND = re.compile(
    r"^(?:    )?(?:cat \S+ \| )?((?:collect|curl) (?:[^'\"\n#]|'[^']*'|\"[^\"]*\")*)", re.MULTILINE
)
ELSEWHERE = "alert (normal|test)|bench|connectors|drain|login|open|token re.*-node|top"
"""These need a terminal, a browser, the internet, more nodes or past runs. Here they are only parsed."""
BEFORE = {
    "(pause|cancel|set) weather": ["delete weather --yes", "submit slow.toml"],
    "resume weather": ["pause weather"],
    "retry weather$": ["cancel weather"],
    "(watch|wait|errors|export|run) weather": ["delete weather --yes", "submit weather.toml --wait"],
    "retry weather.*--file": [
        "delete weather --yes",
        "submit broken.toml --wait",
        "errors weather --dead-letters > bad.jsonl",
    ],
    "access create anna": ["tenant create sales"],
    "tenant create": ["tenant delete sales"],
    "tenant delete": ["delete --tenant sales --name orders --yes"],
    "secrets set sales": ["access create ann --role admin --tenant sales > anna.token"],
    "resources allocate": ["config set concurrency.shop '{max = 4}'"],
    "tenant set": ["tenant create sales"],
    "alert (show|ack|resolve)": ["alert send 'It rains'"],
}
"""What has to happen first."""
LOCAL = {
    r"\bTASK\b": "weather",
    r"s3://backups\S*|/mnt/backup": "backup",
    r"--at \S+": "--at 0s",
    "backup key backup.key": "backup key another.key",
    "/etc/prometheus/": "",
    "edited.jsonl": "bad.jsonl",
    "move orders --context": "move sales --context",
    "rollback 41": "rollback 1",
    r"\$AUTH": "Authorization: Bearer $(cat .lab/api.token)",
}
IDS = {"3f2a9c01b7de": "alert list", "81c0d2e95a47": "alert silences", "4f1c": "token list"}
"""The ids in the examples, and the commands that list real ids."""
WEATHER = 'name = "weather"\nsource = {plugin = "csv", path = "in.csv"}\nsink = {plugin = "jsonl", path = "weather"}\n'
FILES = {
    "in.csv": "customer_id,email,at\n17,ann@example.com,2024-03-02T00:00:00Z\n",
    "tenants/sales/in.csv": "at\n2024-03-02T00:00:00Z\n",
    "broken.csv": "id,name\n1,Ann\ntoo,many,values\n",
    "broken.toml": WEATHER.replace("in.csv", "broken.csv"),
    "weather.toml": WEATHER,
    "slow.toml": WEATHER + 'schedule = "0 0 1 1 *"',
    "sales.toml": WEATHER.replace("weather", "sales"),
    "orders.toml": WEATHER.replace("weather", "orders")
    + 'mode = "incremental"\nincremental = {field = "at"}',
    "tasks.jsonl": '{"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}',
    "task.toml": WEATHER,
}


def commands(page: Path) -> list[str]:
    text = BLOCK.sub(lambda block: block[2] if block[1] == "sh" else "", page.read_text())
    return [line.strip() for line in COMMAND.findall(text)]


class Terminal:
    """Runs commands in the current folder. `collect` runs in this process, because each start would take a second."""

    def __init__(self, capture: pytest.CaptureFixture[str]) -> None:
        self._capture = capture
        self.output = self.errors = ""

    def collect(self, line: str) -> int:
        words, _, file = line.partition(" > ")
        code = run(shlex.split(words))
        self.output, self.errors = self._capture.readouterr()
        if file:
            Path(file).touch(mode=0o600)
            Path(file).write_text(self.output)
        return code

    def curl(self, line: str) -> int:
        line = re.sub(r"(http://)?(localhost|127.0.0.1):8700", os.environ["COLLECT_URL"], line)
        if "TOKEN" in line:
            line = line.replace("TOKEN", str(json.loads(self.output)["token"]))
        done = subprocess.run(
            ["bash", "-c", f"{program('curl')} --fail {line}"], capture_output=True, text=True, check=False
        )
        self.output, self.errors = done.stdout, done.stderr
        return done.returncode

    def example(self, line: str) -> int:
        """Run a line of a page, and return its exit code."""
        for pattern, local in LOCAL.items():
            line = re.sub(pattern, local, line)
        name, line = line.replace("https://node-a:8700", os.environ["COLLECT_URL"]).split(" ", 1)
        if name == "curl":
            return self.curl(line)
        if re.match(ELSEWHERE, line):
            words = shlex.split(line)
            build(words).parse_args(words, exit_on_error=False)
            return 0
        for step in (step for pattern in BEFORE if re.match(pattern, line) for step in BEFORE[pattern]):
            self.collect(step)
        for shown in IDS.keys() & line.split():
            self.collect(f"{IDS[shown]} -o jsonl")
            line = line.replace(shown, json.loads(self.output.splitlines()[0])["id"])
        code = self.collect(line)
        return 0 if line.startswith("compare") and "THERE" in self.output else code  # 1: the meshes differ


@pytest.fixture
def terminal(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Terminal]:
    """In the folder of the mesh `lab`. The reader answers each question with yes."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    for question in ("builtins.input", "getpass.getpass"):
        monkeypatch.setattr(question, lambda _="": "yes")
    for pause in PAUSES:
        monkeypatch.setattr(pause, 0.02)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    terminal = Terminal(capsys)
    terminal.collect("backup key backup.key")
    Path("backup").mkdir()
    recipient = re.findall(r"age1\w+", terminal.output)[0]
    meshes = {"lab": {"backup.url": str(tmp_path / "backup"), "backup.recipients": recipient}}
    if "production" in "".join(commands(page)):
        meshes["production"] = {}
    contexts = Path("home/.config/collect/contexts.toml")
    contexts.parent.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        nodes = {
            name: stack.enter_context(contextlib.closing(RunningNode(tmp_path, name, settings=settings)))
            for name, settings in meshes.items()
        }
        contexts.write_text("".join(f'contexts.{name}.urls = ["{nodes[name].url}"]\n' for name in nodes))
        monkeypatch.setenv("COLLECT_URL", nodes["lab"].url)
        for node in nodes.values():
            node.run(ready(node.app))
        terminal.collect("token api > api.token")
        terminal.collect("submit weather.toml orders.toml sales.toml --wait")
        yield terminal


@pytest.mark.parametrize("page", [page for page in GUIDES if commands(page)], ids=lambda page: page.stem)
def test_the_commands_of_a_page_work(page: Path, terminal: Terminal) -> None:
    """A reader pauses between commands: meanwhile a run ends, or the backup catches up. So the test tries again."""
    for line in commands(page):
        end = time.monotonic() + 60
        while code := terminal.example(line):
            assert time.monotonic() < end, f"{line}: exit code {code}\n{terminal.output}{terminal.errors}"
            time.sleep(0.5)

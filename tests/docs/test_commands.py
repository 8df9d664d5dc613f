"""The commands of the guides work, in a mesh that has the tasks, files and settings that they name."""

import json
import os
import re
import sqlite3
import subprocess
import sys
import sysconfig
import time
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, ExitStack, closing, contextmanager, nullcontext
from html import unescape
from pathlib import Path
from typing import TypeVar
from urllib.request import urlopen

import pytest

from tests.docs import shop
from tests.docs.blocks import DEPLOY_PAGE, DOCS, GUIDES, INSTALL_PAGES, read_blocks, read_commands
from tests.docs.terminal import COMMAND_TIMEOUT, Terminal
from tests.node.commands.cli.conftest import PAUSES
from tests.node.provider import serve_provider
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.http_server import serve_api
from tests.support.servers import find_program

T = TypeVar("T")

REFERENCE = DOCS / "reference" / "commands.md"
TESTED_ELSEWHERE = (
    REFERENCE,
    DEPLOY_PAGE,
    *INSTALL_PAGES,
    DOCS / "standalone" / "copy.md",
    DOCS / "guides/daily-loads.md",
)
PAGES = [page for page in GUIDES if read_commands(page) and page not in TESTED_ELSEWHERE]
FINAL_COMMANDS = ("collect-node(?! --verify)|collect (cluster drain|token re.*-node)", "collect-node --verify|cp -a")
"""These come after all other commands: first those that change the members, then those that need a stopped node."""
CONNECTORS = "collect (connectors (install .*--package|show tap-mysql)|submit tap.toml)"
"""`make connectors` runs these, with the real packages."""
COPY = "collect (copy|migrate)"
"""These need database servers and no mesh. They have tests of their own."""
PREREQUISITES = {
    "(pause|cancel|set) weather": ["task delete weather --yes", "submit slow.toml"],
    "cancel weather --run": ["task delete weather --yes", "submit endless.toml", "run weather"],
    "resume weather": ["task pause weather"],
    "prioritize": ["submit --bulk tasks.jsonl --batch prices"],
    "retry weather( --wait)?$": [
        "task delete weather --yes",
        "submit endless.toml",
        "task cancel weather",
        "task set weather rate=none",
    ],
    "(watch|wait|errors|export|run) weather": ["task delete weather --yes", "submit weather.toml --wait"],
    "retry weather.*--file": [
        "task delete weather --yes",
        "submit broken.toml --wait",
        "task errors weather --dead-letters > bad.jsonl",
    ],
    "access create grafana": ["access logout"],
    "access create anna": ["tenant create sales"],
    "tenant create": ["tenant delete sales --yes"],
    "tenant delete": ["task delete --tenant sales --name orders --yes"],
    "secrets set sales": ["access create ann --role admin --tenant sales > anna.token"],
    "resources allocate": ["config set concurrency.shop '{max = 4}'"],
    "tenant set": ["tenant create sales"],
    "alert (show|ack|resolve)": ["alert send 'It rains'"],
    "alert test": ["config set alerts.receivers.ops '{url = \"https://chat.example.org\"}'"],
    "alert normal": ["submit unusual.toml --wait"],
    "diff orders --repair": ["submit table.toml --wait"],
    "diff SOURCE SINK": ["copy shop.db shop-copy.db"],
    "diff .*--targets": ["copy 'shops/{target.id}.db' all.db --targets shops.csv"],
    "cluster verify": ["task delete table --yes", "task delete daily --yes"],  # it cannot check a table
    "run orders --due": ["submit daily.toml"],
    "move orders": ["submit moving.toml --wait"],
    "delete old-orders": ["backup restore vault --identity backup.key --task orders --prefix old-"],
    "state reset products": ["submit products.toml"],
    "(run|state set) shop": ["submit shop.toml --wait"],
    "sites (show|label|revoke) hamburg": ["sites add hamburg --label country=de"],
    "top": ["submit weather.toml"],
}
"""What has to happen first."""
LOCAL_REPLACEMENTS = {
    r"\bTASK\b": "weather",
    r"s3://backups\S*|/mnt/backup": "vault",
    r"--at \S+": "--at 0s",
    "backup key backup.key": "backup key another.key",
    "/etc/prometheus/|/media/keys/|(?<=--data-dir )/tmp/": "",
    r"(?<=connections add shop )\S+": "sqlite:shop.db",
    "edited.jsonl": "bad.jsonl",
    "eu1.example.org": "127.0.0.1:1",
    "--dismiss ID": "--dismiss all",
    "move orders": "move moving",
    "run orders --due": "run daily --due",
    "diff orders --repair": "diff table --repair",
    "diff SOURCE SINK": "diff shop.db shop-copy.db",
    "alert normal orders": "alert normal unusual",
    "rollback 41": "rollback 1",
    r"\bNODE\b|(?<=--name )b\b": "berlin",
    "/mnt/copy": "~/.local/share/collect-node",
    "~/": "host-0/",
    r":871\d": ":0",
    "mail.example.org": "127.0.0.1",
    "collect access login": "collect access login --port 0",
    "connectors install ": "connectors install --python ./python ",
    "connectors remove ": "connectors remove --local ",
    "^curl": "curl --fail",
}
"""Patterns in the commands, and what replaces them on this host."""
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
    "endless.toml": 'name = "weather"\nschedule = "0 0 1 1 *"\nlimits.rate = 1\nsink.plugin = "discard"\n'
    'source = {plugin = "bench", records = 100000}',
    "shops.csv": "id\nacme\n",
    "sales.toml": WEATHER.replace("weather", "sales"),
    "orders.toml": WEATHER.replace("weather", "orders") + 'mode = "incremental"\nincremental = {field = "at"}',
    "tasks/staged.toml": next(
        text for text in read_blocks(DOCS / "reference" / "task-file.md", "toml") if "${STAGE" in text
    ),
    "tasks.jsonl": '{"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}',
    "moving.toml": WEATHER.replace("weather", "moving"),
    "unusual.toml": 'name = "unusual"\nsource = {plugin = "bench", records = 7}\nsink.plugin = "discard"\n'
    "expect.max_records = 5",
    "products.toml": 'name = "products"\nschedule = "0 0 1 1 *"\nsink.plugin = "discard"\n'
    'source = {plugin = "crawl", urls = ["https://shop.example.org/"]}',
    "shop.toml": 'name = "shop"\nsource = {plugin = "sql", path = "shop.db", schema = "main"}\n'
    'mode = "incremental"\nincremental = {field = "id"}\nsink = {plugin = "jsonl", path = "shop"}',
    "table.toml": 'name = "table"\nsource = {plugin = "csv", path = "in.csv"}\n'
    'sink = {plugin = "sql", path = "table.db", table = "orders", key = ["customer_id"]}',
    "daily.toml": 'name = "daily"\nschedule = "0 0 31 * *"\nsource.plugin = "bench"\n'
    'transform = [{plugin = "fields", set = {day = "{due:%F}"}}]\n'
    'sink = {plugin = "sql", path = "daily.db", table = "days", replace_by = "day"}',
    "token.txt": "guest",
    "tokens.env": "SHOP_1=first-long-token\nSHOP_2=second-long-token\n",
    "password.txt": "guest",
    "python": f'#!/bin/sh\nexec "{sys.executable}" "$@" --without-pip',
}


class GuideReader:
    """Follows the guides in the folder of the mesh `lab`. `site` stands for all web servers."""

    def __init__(self, terminal: Terminal, lab: RunningNode, site: str) -> None:
        self.terminal, self._lab = terminal, lab
        self._local = LOCAL_REPLACEMENTS | {
            r"[\w:/.-]+:8700": lab.url,
            r"https://\w+.example.org|http://alertmanager:9093": site,
        }

    def run_until_success(self, line: str) -> None:
        """A reader pauses between commands: meanwhile a run ends, or the backup catches up. So try again."""
        end, terminal = time.monotonic() + COMMAND_TIMEOUT, self.terminal
        if line.startswith("curl") and "TOKEN" in line:
            line = line.replace("TOKEN", str(json.loads(terminal.output)["token"]))
        with _serve_on_node(self._lab, serve_provider(self._lab)) if "collect access login" in line else nullcontext():
            while code := self._run_once(line):
                assert time.monotonic() < end, f"{line}: exit code {code}\n{terminal.output}{terminal.errors}"
                time.sleep(0.5)

    def _run_once(self, line: str) -> int:
        self._run_prerequisites(line.replace(" TASK", " weather").removeprefix("collect ").removeprefix("task "))
        code = self.terminal.run_line(self._fill_placeholders(line))
        return 0 if "compare" in line and "THERE" in self.terminal.output else code  # 1: the meshes differ

    def _run_prerequisites(self, line: str) -> None:
        for step in (step for pattern in PREREQUISITES if re.match(pattern, line) for step in PREREQUISITES[pattern]):
            self.terminal.run_collect(self._fill_placeholders(step))
        if "berlin" in line and not self.terminal.nodes:
            self.run_until_success("collect-node --name b --join cm1-…")
        if "--key-file cluster.key" in line and not Path("cluster.key").exists():
            subprocess.run(["collect-node", "--new-key", "cluster.key"], check=True, capture_output=True)
        if "--forget" in line:
            for node in self.terminal.nodes:
                if "berlin" in str(node.args):
                    node.kill()

    def _fill_placeholders(self, line: str) -> str:
        for pattern, local in self._local.items():
            line = re.sub(pattern, local, line)
        for shown in IDS.keys() & line.split():
            line = line.replace(shown, self._extract_from_output(f"{IDS[shown]} -o jsonl", r'"id": ?"(\w+)') or shown)
        return re.sub("cm1-…", lambda _: self._extract_from_output("token join", r"(cm1-\S+)"), line)

    def _extract_from_output(self, line: str, pattern: str) -> str:
        self.terminal.run_collect(line)
        return match[1] if (match := re.search(pattern, self.terminal.output)) else ""


@contextmanager
def _serve_on_node(node: RunningNode, server: AbstractAsyncContextManager[T]) -> Iterator[T]:
    """Run a server on the loop of a node."""
    entered = node.run(server.__aenter__())
    try:
        yield entered
    finally:
        node.run(server.__aexit__(None, None, None))


@pytest.fixture
def _host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reader answers each question with yes."""
    for name in ("curl", "openssl"):
        find_program(name)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "ZDOTDIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    for question in ("builtins.input", "getpass.getpass"):
        monkeypatch.setattr(question, lambda _="": "yes")
    for pause in PAUSES:
        monkeypatch.setattr(pause, 0.02)
    Path("shops").mkdir()
    for database in ("shop.db", "shops/acme.db"):
        with closing(sqlite3.connect(database)) as db:
            db.executescript("CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1)")
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.fixture
def _packages(_host: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """pip finds only an empty package. A new environment borrows our pip."""
    Path("python").chmod(0o700)
    (folder := tmp_path / "packages").mkdir()
    (folder / "pip").symlink_to(Path(sysconfig.get_path("purelib"), "pip"))
    for name, value in {"PYTHONPATH": folder, "PIP_FIND_LINKS": folder, "PIP_NO_INDEX": 1}.items():
        monkeypatch.setenv(name, str(value))
    info = "target_jsonl-1.dist-info"
    with zipfile.ZipFile(folder / "target_jsonl-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: target-jsonl\nVersion: 1")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.fixture
def _browser(pages: list[Path], monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """If a command of the pages opens a browser, it must have loaded a page by the end of the test."""
    loaded = []

    def load(url: str) -> None:
        with urlopen(url, timeout=COMMAND_TIMEOUT) as page:
            forward = re.search('content="0;url=(.*)"', page.read().decode())
        if forward:
            load(unescape(forward[1]))
        else:
            loaded.append(url)

    with ThreadPoolExecutor() as browser:
        monkeypatch.setenv("DISPLAY", ":0")
        monkeypatch.setattr("webbrowser.open", lambda url: browser.submit(load, url))
        yield
    if any(re.match("collect (open|access login)", line) for page in pages for line in read_commands(page)):
        assert loaded


def _write_contexts(nodes: list[RunningNode]) -> None:
    """The file of the guide, with our addresses. A mesh that it lacks is added."""
    (text,) = read_blocks(DOCS / "operate" / "meshes.md", "toml")
    (folder := Path("home/.config/collect")).mkdir(parents=True)
    for node in nodes:
        (folder / f"{node.name}.token").symlink_to(node.app.api_token.path)
        context = f'[contexts.{node.name}]\nurls = ["{node.url}"]'
        text, replaced = re.subn(rf"\[contexts.{node.name}]\nurls = .*", context, text)
        text += "" if replaced else context
    (folder / "contexts.toml").write_text(text)


@pytest.fixture
def reader(
    _host: None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[GuideReader]:
    with ExitStack() as stack:
        terminal = stack.enter_context(closing(Terminal(capsys)))
        terminal.run_collect("backup key backup.key")
        Path("vault").mkdir()
        backup = {
            "backup.url": str(tmp_path / "vault"),
            "backup.recipients": re.findall(r"age1\w+", terminal.output)[0],
        }
        lab = stack.enter_context(closing(RunningNode(tmp_path, "lab", settings=backup)))
        production = stack.enter_context(closing(RunningNode(tmp_path, "production")))
        _write_contexts([lab, production])
        monkeypatch.setenv("COLLECT_URL", lab.url)
        for node in (lab, production):
            node.run(wait_until_ready(node.app))
        site = stack.enter_context(_serve_on_node(lab, serve_api()))
        site.handler = shop.handle_site_request
        crawl = Path("products.toml")
        crawl.write_text(crawl.read_text().replace("https://shop.example.org", site.build_url("")))
        yield GuideReader(terminal, lab, site.build_url(""))


@pytest.mark.processes
@pytest.mark.usefixtures("_packages", "_browser")
@pytest.mark.parametrize("pages", [[REFERENCE], PAGES], ids=["reference", "guides"])
@pytest.mark.campaign("guides")
def test_the_commands_work(pages: list[Path], reader: GuideReader) -> None:
    reader.run_until_success("collect token api > api.token")
    reader.run_until_success("collect submit weather.toml orders.toml sales.toml --wait")
    for page in pages:
        for line in read_commands(page):
            if not re.match("|".join([*FINAL_COMMANDS, CONNECTORS, COPY]), line):
                reader.run_until_success(line)
        reader.run_until_success("collect config rollback 0")
    for pattern in FINAL_COMMANDS:
        lines = (line for page in pages for line in read_commands(page) if re.match(pattern, line))
        for line in dict.fromkeys(lines):  # two pages forget the same node, which works only once
            reader.run_until_success(line)

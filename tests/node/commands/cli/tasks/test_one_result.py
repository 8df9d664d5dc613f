"""A node writes the targets of a list as one result, lists those that have failed, and retries them."""

import csv
import io
import json
import shlex
import uuid
from collections.abc import Iterable
from pathlib import Path

import duckdb
import pytest

from collect_node import Client
from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, PARTLY, USAGE
from tests.node.features.targets.sites import Sites, sites
from tests.node.running import RunningNode
from tests.plugins.databases import query_sqlite

__all__ = ["sites"]
pytestmark = pytest.mark.slow

TO_TABLE = 'sink = {plugin = "sql", path = "NAME/out.db", table = "t"}'
TO_FOLDER = 'sink = {plugin = "parquet", path = "NAME/out"}'
NAMES = [f"p{number:02}" for number in range(40)]


class ListTask:
    """A scheduled task that reads the products of a list from an API."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.name = f"list-{uuid.uuid4().hex[:8]}"
        self._capsys = capsys
        self.warnings = ""
        self.folder = root / self.name
        self.folder.mkdir()

    def collect(self, line: str, code: int = OK) -> str:
        result = run_command(shlex.split(line.replace("NAME", self.name)))
        output = self._capsys.readouterr()
        assert result == code, output
        self.warnings = output.err
        return output.out if code == OK else output.out + output.err

    def write_list(self, names: Iterable[str]) -> None:
        (self.folder / "list.csv").write_text("sku,customer\n" + "".join(f"{name},c-{name}\n" for name in names))

    def submit(self, text: str, url: str = "/api/{target.sku}", one_result: str = "true") -> None:
        head = """name = "NAME"
            schedule = "every 365d"
            retry.attempts = 1
            targets = {source = {plugin = "csv", path = "NAME/list.csv"}, one_result = LAYOUT}
            source.connection = "NAME"
            source.url = "URL"
            source.add_fields.customer = "{target.customer}"
        """
        head = head.replace("URL", url).replace("LAYOUT", one_result)
        Path("task.toml").write_text((head + text).replace("NAME", self.name))
        self.collect("submit task.toml")

    def read_names(self) -> list[str]:
        query = "SELECT name FROM {} ORDER BY 1"
        if (self.folder / "out.db").exists():
            return [name for (name,) in query_sqlite(self.folder / "out.db", query.format("t"))]
        return [name for (name,) in duckdb.execute(query.format(f"'{self.folder}/out/*.parquet'")).fetchall()]

    def list_failed(self) -> list[dict[str, str]]:
        return list(csv.DictReader(io.StringIO(self.collect("show NAME --failed-targets"))))


@pytest.fixture
def task(mesh: RunningNode, task_folder: Path, sites: Sites, capsys: pytest.CaptureFixture[str]) -> ListTask:
    task = ListTask(task_folder, capsys)
    tenant = None if task_folder == mesh.root else task_folder.name
    with Client([mesh.url], token=mesh.headers["Authorization"].split()[1]) as admin:
        admin.add_connection(task.name, sites.urls[0], tenant=tenant)
    task.write_list(NAMES)
    return task


@pytest.mark.parametrize("sink", [pytest.param(TO_TABLE, marks=pytest.mark.core), TO_FOLDER], ids=["table", "folder"])
def test_a_retry_reads_only_the_failed_targets(task: ListTask, sites: Sites, sink: str) -> None:
    sites.broken = {"p07", "p08"}
    task.submit(sink)
    task.collect("run NAME --wait", PARTLY)
    failed = sorted(task.list_failed(), key=lambda entry: entry["sku"])
    assert failed == [{"id": name, "sku": name, "customer": f"c-{name}"} for name in ("p07", "p08")]
    assert "500" in task.collect("show NAME --targets")

    sites.broken = {"p08"}
    sites.count_requests()
    task.collect("task retry NAME --dead-letters --wait", PARTLY)
    assert sites.count_requests() == {"p07": 1, "p08": 1}
    assert task.read_names() == [name for name in NAMES if name != "p08"]
    assert [entry["sku"] for entry in task.list_failed()] == ["p08"]

    sites.broken = set()
    task.collect("run NAME --wait")
    assert (task.read_names(), task.list_failed()) == (NAMES, [])


@pytest.mark.parametrize("failures", [20, len(NAMES)])
def test_many_failures_and_an_empty_list_leave_the_result(task: ListTask, sites: Sites, failures: int) -> None:
    task.submit(TO_FOLDER)
    task.collect("run NAME --wait")
    sites.broken = set(NAMES[:failures])
    assert f"{failures} of 40 targets have failed" in task.collect("run NAME --wait", FAILED)
    assert task.read_names() == NAMES

    sites.broken = set()
    task.collect("task retry NAME --wait")
    assert (task.read_names(), task.list_failed()) == (NAMES, [])

    task.write_list([])
    task.collect("run NAME --wait")
    assert "list of targets is empty" in task.collect("show NAME --runs")
    assert task.read_names() == NAMES


def test_a_list_of_new_targets_is_appended(task: ListTask) -> None:
    task.submit(TO_TABLE.replace("}", ', mode = "append"}'))
    for names in (NAMES[:10], [], NAMES[10:]):
        task.write_list(names)
        task.collect("run NAME --wait")
    assert task.read_names() == NAMES


def test_a_failed_target_shows_no_value_that_the_task_hides(task: ListTask, sites: Sites) -> None:
    sites.broken = {"p07"}
    task.submit(f'{TO_TABLE}\ntransform = [{{plugin = "fields", mask = {{customer = "redact"}}}}]')
    task.collect("run NAME --wait", PARTLY)
    commands = ("show NAME --failed-targets", "show NAME --targets -o json", "task errors NAME --dead-letters")
    assert "c-p07" not in json.dumps([task.collect(command) for command in commands])

    sites.broken = set()
    task.collect("task retry NAME --dead-letters --wait")
    assert task.read_names() == NAMES


def test_an_edit_asks_before_another_list_replaces_the_result(task: ListTask) -> None:
    task.submit(TO_TABLE)
    task.collect("run NAME --wait")
    (task.folder / "failed.csv").write_text("sku,customer\np07,c\n")
    Path("task.toml").write_text(Path("task.toml").read_text().replace("list.csv", "failed.csv"))

    assert "another list" in task.collect("task apply task.toml", USAGE)
    assert task.read_names() == NAMES
    task.collect("task apply task.toml --yes")
    task.collect("run NAME --wait")
    assert task.read_names() == ["p07"]


@pytest.mark.parametrize("one_result", ["true", "false"])
def test_a_list_of_page_numbers_reads_each_page_once(task: ListTask, one_result: str) -> None:
    task.write_list("123")
    task.submit(TO_TABLE, url="/paged/p?page={target.sku}", one_result=one_result)
    for command in ("run NAME --wait", "show NAME"):
        task.collect(command)
        assert task.warnings == ""
    assert task.read_names() == ["p1", "p2", "p3"]


@pytest.mark.core
def test_failed_targets_are_retried_however_large_they_are_together(task: ListTask, sites: Sites) -> None:
    names = [f"p{number:03}" for number in range(300)]
    (task.folder / "list.csv").write_text("sku,customer\n" + "".join(f"{name},{'c' * 4000}\n" for name in names))
    sites.broken = set(names[1:])
    task.submit(TO_TABLE)
    task.collect("run NAME --wait", PARTLY)

    sites.broken = {"p001", "p150", "p299"}
    sites.count_requests()
    assert "3 dead letters; " in task.collect("task retry NAME --dead-letters --wait", PARTLY)
    assert sites.count_requests() == dict.fromkeys(names[1:], 1)
    assert task.read_names() == [name for name in names if name not in sites.broken]
    assert {entry["sku"] for entry in task.list_failed()} == sites.broken

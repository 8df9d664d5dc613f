"""A system of another package works in `collect copy`, as a connection and on the page."""

import importlib
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.plugins.packages import ROOT, install_package, run_python

pytestmark = pytest.mark.slow
PACKAGE = ROOT / "examples" / "acme"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_package(PACKAGE, tmp_path_factory.mktemp("acme"))


@pytest.fixture
def port(site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The port of a warehouse that keeps its files in `tmp_path`. This process and new ones see the package."""
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", f"{site}{os.pathsep}{ROOT}")
    with importlib.import_module("collect_acme.server").serve_folder(tmp_path, "sesame") as number:
        yield number


def select_rows(folder: Path, table: str) -> list[Any]:
    with closing(sqlite3.connect(folder / "sales.db")) as db:
        return db.execute(f"SELECT * FROM {table} ORDER BY 1").fetchall()


def test_the_sink_passes_the_suite_for_table_sinks(site: Path) -> None:
    output = run_python(site, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(PACKAGE / "tests"), "-c", os.devnull)
    assert " passed" in output


def test_a_copy_takes_its_url_and_its_password_variable(port: int, tmp_path: Path) -> None:
    def copy_orders(text: str, *options: str) -> None:
        (tmp_path / "orders.csv").write_text(text)
        environment = {**os.environ, "ACME_PASSWORD": "sesame", "XDG_STATE_HOME": str(tmp_path / "state")}
        collect = Path(sys.executable).with_name("collect")
        command = [str(collect), "copy", "orders.csv", f"acme://127.0.0.1:{port}/sales", *options]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    copy_orders("id,item\n1,tea\n2,jam\n")
    assert select_rows(tmp_path, "orders") == [(1, "tea"), (2, "jam")]
    copy_orders("id,item\n2,oil\n")
    assert select_rows(tmp_path, "orders") == [(2, "oil")]
    refresh = ("--incremental", "id", "--full-refresh", "--yes")
    for _ in range(2):  # the second call starts a new generation
        copy_orders("id,item\n3,rye\n", *refresh)
    shutil.rmtree(tmp_path / "state")
    copy_orders("id,item\n4,egg\n", *refresh)
    assert select_rows(tmp_path, "orders") == [(4, "egg")]


@NEEDS_BROWSER
@pytest.mark.campaign
async def test_the_page_adds_a_connection_and_a_task_that_uses_it(port: int, tmp_path: Path) -> None:
    (tmp_path / "orders.csv").write_text("id,item\n1,tea\n")
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client, launch_chromium() as browser, new_tab(browser) as tab:
            await client.add_connection("wrong", f"acme://me:guess@127.0.0.1:{port}/sales")
            with pytest.raises(ProblemError, match="the password is wrong"):
                await client.test_connection("wrong")
            await tab.sign_in(node.url, client)
            await tab.visit("#/new")
            await tab.page.locator(".gallery-card", has_text="Plain or compressed").click()
            await tab.fill("/source/path", "orders.csv")
            await tab.click("Test and continue")
            await tab.page.locator(".gallery-card", has_text="toy warehouse Acme").click()
            await tab.fill("/url", f"acme://me:sesame@127.0.0.1:{port}/sales")
            await tab.page.keyboard.press("Tab")
            await tab.click("Test and continue")
            await tab.click("Continue")
            await tab.click("Start the task")
            await tab.page.wait_for_url("**/#/tasks/*")
            task = await wait_for_task(client, "orders-to-sales")
            assert (task.state, task.sinks[0].system, task.sinks[0].place) == ("succeeded", "Acme", "sales")
            await tab.visit("#/connections/sales")
            await tab.wait_for_text("Acme")
            await tab.visit("#/")
            await tab.wait_for_text("Completeness was not checked for 1 task")
            assert tab.complaints == []
    assert select_rows(tmp_path, "orders") == [(1, "tea")]

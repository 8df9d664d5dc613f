"""`collect migrate` moves real applications, which must then work. The sink's user is no superuser."""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from yarl import URL

from tests.interop import oracle
from tests.interop.databases import SOURCES, Workshop, manage_wagtail, publish_pages, run_wordpress
from tests.interop.downloads import run_program
from tests.support.servers import find_program

pytestmark = pytest.mark.slow
USE_WAGTAIL = """
from django.contrib.auth.models import User
from django.test import Client
from wagtail.models import Page
client = Client()
client.force_login(User.objects.earliest("id"))
old = Page.objects.filter(depth=3).earliest("id")
assert client.get(f"/{old.slug}/").status_code == 200
assert client.get(f"/admin/pages/{old.id}/edit/").status_code == 200
assert old.latest_revision.as_object().title == old.title
assert old.id in [page.id for page in Page.objects.search("Harbour")]
old.delete()
"""
USE_WORDPRESS = """
$id = wp_insert_post(['post_title' => 'After the move', 'post_status' => 'publish'], true);
add_post_meta($id, 'colour', 'red');
$titles = wp_list_pluck(get_posts(['post_status' => 'any']), 'post_title');
echo json_encode([$id, get_post_meta($id, 'colour', true), in_array('Zürich 😀', $titles)]);
"""


@pytest.fixture(scope="session")
def workshop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Workshop:
    return Workshop(request, tmp_path_factory.mktemp("moves"))


def create_owned_database(server: str, options: str = "") -> str:
    name = f"d{uuid.uuid4().hex[:8]}"
    oracle.run_statement(server, f"CREATE ROLE {name} LOGIN")
    oracle.run_statement(server, f"CREATE DATABASE {name} OWNER {name} {options}")
    return str(URL(server).with_user(name) / name)


@contextlib.contextmanager
def start_migration(home: Path, *arguments: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Yields the process, and the file with its output."""
    log = home / f"{uuid.uuid4().hex}.log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            [Path(sys.executable).with_name("collect"), "migrate", *arguments, "--yes"],
            env={**os.environ, "HOME": str(home), "XDG_STATE_HOME": str(home / "state")},
            cwd=home,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        ) as process,
    ):
        try:
            yield process, log
        finally:
            process.kill()
            print(log.read_text())


def migrate(home: Path, *arguments: str, is_safe: bool = True) -> str:
    with start_migration(home, *arguments) as (process, log):
        assert (process.wait() == 0) == is_safe
    assert ("and found no difference" in log.read_text()) == is_safe
    return log.read_text()


def dump_schema(url: str) -> str:
    dump = run_program(find_program("pg_dump"), "--schema-only", "--no-owner", "--no-privileges", url)
    return re.sub(r"(?m)^\\.*", "", dump)


def check_rows(source: str, sink: str) -> None:
    differences = oracle.find_differences(oracle.read_tables(source), oracle.read_tables(sink))
    assert not differences, "\n".join(differences)


def test_zabbix_has_the_same_schema(workshop: Workshop, postgresql: str, tmp_path: Path) -> None:
    source = SOURCES["zabbix"](workshop)
    sink = create_owned_database(postgresql)
    migrate(tmp_path, source, sink)
    assert dump_schema(sink) == dump_schema(source)
    check_rows(source, sink)


def export_wagtail(workshop: Workshop, url: str) -> dict[tuple[str, object], object]:
    file = workshop.folder / "export.json"
    manage_wagtail(workshop, url, "dumpdata", "--all", "--exclude=wagtailsearch", f"--output={file}")
    return {(item["model"], item["pk"]): item["fields"] for item in json.loads(file.read_text())}


def check_wagtail(workshop: Workshop, source: str, sink: str) -> None:
    assert export_wagtail(workshop, sink) == export_wagtail(workshop, source)
    if not source.startswith("postgresql"):
        manage_wagtail(workshop, sink, "update_index")
    publish_pages(workshop, sink)
    manage_wagtail(workshop, sink, "shell", "--command", f"exec({USE_WAGTAIL!r}, {{}})")


def test_wagtail_moves_from_a_file(workshop: Workshop, postgresql: str, tmp_path: Path) -> None:
    source = SOURCES["wagtail_on_file"](workshop)
    sink = create_owned_database(postgresql)
    manage_wagtail(workshop, sink, "migrate")
    assert "wagtailsearch_indexentry" in migrate(tmp_path, source, sink, is_safe=False)
    migrate(tmp_path, source, sink, "--exclude", "wagtailsearch_indexentry*")
    check_wagtail(workshop, source, sink)


def test_wagtail_moves_from_mysql_while_it_writes(workshop: Workshop, postgresql: str, tmp_path: Path) -> None:
    source = SOURCES["wagtail_on_my"](workshop)
    sink = create_owned_database(postgresql)
    manage_wagtail(workshop, sink, "migrate")
    with start_migration(tmp_path, source, sink, "--exclude", "wagtailsearch_indexentry", "--follow") as (process, log):
        publish_pages(workshop, source)
        while "Ready to cut over" not in log.read_text():
            assert process.poll() is None
            time.sleep(0.2)
        publish_pages(workshop, source)
        migrate(tmp_path, source, sink, "--cut-over")
        assert process.wait() == 0
    check_wagtail(workshop, source, sink)


def test_wagtail_moves_to_a_newer_server(workshop: Workshop, postgresql18_logical: str, tmp_path: Path) -> None:
    source = SOURCES["wagtail_on_pg"](workshop)
    sink = create_owned_database(postgresql18_logical)
    migrate(tmp_path, source, sink)
    check_wagtail(workshop, source, sink)


def test_wordpress_moves_to_another_mysql(workshop: Workshop, tmp_path: Path) -> None:
    source = SOURCES["wordpress"](workshop)
    sink = workshop.create_database("mysql")
    migrate(tmp_path, source, sink)
    check_rows(source, sink)
    for (table,) in oracle.run_statement(source, "SHOW TABLES"):
        old, new = (oracle.run_statement(url, f"SHOW CREATE TABLE {table}") for url in (source, sink))
        assert new == old
    assert json.loads(run_wordpress(workshop, sink, USE_WORDPRESS)) == [5, "red", True]


@pytest.mark.parametrize(
    ("name", "losses"),
    [
        ("cacti", ["zero-date:*", "function:NOAUTOCREATENEEDED"]),
        ("wordpress", ["zero-date:*"]),
        ("wagtail_on_my", ["index:wagtailsearch_indexentry.fulltext_*"]),
        ("wagtail_on_file", ["virtual-table:wagtailsearch_indexentry_fts", "trigger:*"]),
        ("proj", ["view:*", "trigger:*"]),
        ("geopackage", ["virtual-table:*", "trigger:*"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_schema_is_translated(
    workshop: Workshop, postgresql: str, tmp_path: Path, name: str, losses: list[str]
) -> None:
    """Nothing is lost but `losses`, and each of them stops a migration that has not accepted it."""
    source = SOURCES[name](workshop)
    sink = create_owned_database(postgresql)
    plan = migrate(tmp_path, source, sink, is_safe=False)
    assert [loss for loss in losses if loss.removesuffix("*") not in plan] == []
    assert "Safe to switch" not in migrate(tmp_path, source, sink, *(f"--accept={loss}" for loss in losses))
    check_rows(source, sink)
    if source.startswith("mysql"):
        indexes = (
            "SELECT DISTINCT table_name, index_name FROM information_schema.statistics "
            "WHERE table_schema = DATABASE() AND index_type <> 'FULLTEXT'"
        )
        exact = "SELECT 1 FROM pg_indexes WHERE schemaname = 'public' AND indexdef !~ 'lower[(]'"
        assert len(oracle.run_statement(sink, exact)) >= len(oracle.run_statement(source, indexes))

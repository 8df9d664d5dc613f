"""A mirror follows Wagtail from its first migration to its last, while rows are added and changed."""

import os
import re
import signal
import subprocess
import sys
import time
import uuid
from collections import Counter
from pathlib import Path

import pytest

from tests.interop import oracle
from tests.interop.databases import Workshop, manage_wagtail, publish_pages

pytestmark = pytest.mark.slow
MIGRATE = """
import itertools, time, uuid
import psycopg
from django.db import connection
from django.db.migrations import RunPython
from django.db.migrations.executor import MigrationExecutor
from django.utils import timezone

MODELS = (
    "auth.User auth.Group sessions.Session taggit.Tag wagtailcore.Page wagtailcore.PageRevision wagtailcore.Revision "
    "wagtailcore.Comment wagtailcore.Workflow wagtaildocs.Document wagtailimages.Image wagtailimages.Rendition "
    "wagtailembeds.Embed wagtailredirects.Redirect wagtailforms.FormSubmission"
).split()
numbers = itertools.count(10)

def choose_value(field, number):
    kind = field.get_internal_type()
    if field.is_relation:
        return field.related_model._default_manager.order_by("-pk").first()
    if kind == "JSONField" or field.name in ("content_json", "form_data"):
        return {"content_type": 1, "title": "x"} if kind == "JSONField" else '{"content_type": 1, "title": "x"}'
    if field.name == "object_id":
        return 1  # the root page
    if "Integer" in kind:
        return number
    return {"DateTimeField": timezone.now(), "BooleanField": True}.get(kind, f"zürich-{number}")

def add_row(model):
    number = next(numbers)
    values = {
        field.name: choose_value(field, number)
        for field in model._meta.concrete_fields
        if not (field.auto_created or field.null or field.has_default())
    }
    if model.__name__ == "Page":
        root = model._default_manager.filter(depth=1).first()
        if root is None:
            return
        values.update(path=f"{number:04}", depth=1, content_type_id=root.content_type_id)
        del values["content_type"]
    if None not in values.values():
        model._default_manager.bulk_create([model(**values)])

def wait_for_mirror(count):
    tables = {*connection.introspection.table_names()}
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        try:
            copies = {name for (name,) in sink.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")}
            if copies >= tables and sink.execute("SELECT count(*) FROM django_migrations").fetchone()[0] == count:
                return
        except psycopg.errors.UndefinedTable:
            pass
        time.sleep(0.05)
    raise TimeoutError(f"the mirror has not got migration {count}")

sink = psycopg.connect(SINK, autocommit=True)
executor = MigrationExecutor(connection)
executor.recorder.ensure_schema()
state = executor._create_project_state()
for migration, _ in executor.migration_plan(executor.loader.graph.leaf_nodes()):
    state = executor.apply_migration(state, migration)
    fills_columns = any(isinstance(operation, RunPython) for operation in migration.operations)
    for label in () if fills_columns else MODELS:  # the next migration may require what this one has filled in
        app, name = label.lower().split(".")
        if app == migration.app_label and (app, name) in state.models:
            add_row(state.apps.get_model(label))
    wait_for_mirror(executor.recorder.migration_qs.count())
"""
"""Applies one migration at a time. After each, it adds rows with the models of that time, and lets the mirror read."""


def list_differences(source: str, sink: str) -> list[str]:
    """The copy of a dropped table stays, and a new column of a copy is its last."""
    tables, copies = (
        {name: dict(sorted(table.items())) for name, table in oracle.read_tables(address).items()}
        for address in (source, sink)
    )
    return oracle.find_differences(tables, {name: copy for name, copy in copies.items() if name in tables})


@pytest.mark.parametrize("system", ["postgresql", "mysql"])
def test_a_mirror_follows_all_migrations(request: pytest.FixtureRequest, tmp_path: Path, system: str) -> None:
    workshop = Workshop(request, tmp_path)
    server = request.getfixturevalue({"postgresql": "postgresql_logical", "mysql": "mysql8"}[system])
    source = f"{server}/d{uuid.uuid4().hex[:8]}"
    oracle.run_statement(
        server, f"CREATE DATABASE {source.rpartition('/')[2]}{' CHARSET utf8mb4' * (system == 'mysql')}"
    )
    oracle.run_statement(source, "CREATE TABLE first_table (id int PRIMARY KEY)")
    sink = workshop.create_database("postgresql")
    log = tmp_path / "copy.log"
    with log.open("w") as output:
        follower = subprocess.Popen(
            [Path(sys.executable).with_name("collect"), "copy", source, sink, "--follow"],
            env={**os.environ, "HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path / "state")},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        manage_wagtail(workshop, source, "shell", "--command", f"exec({MIGRATE!r}, {{'SINK': {sink!r}}})")
        manage_wagtail(workshop, source, "migrate")
        publish_pages(workshop, source)
        deadline = time.monotonic() + 120
        while (differences := list_differences(source, sink)) and time.monotonic() < deadline:
            time.sleep(1)
        assert follower.poll() is None
    finally:
        follower.send_signal(signal.SIGINT)
        follower.wait(60)
        print(log.read_text())
    assert not differences, "\n".join(differences)
    reloads = re.findall(r"Loading (\w+), (because (?!it is new).*)", log.read_text())
    [[migrations]] = oracle.run_statement(source, "SELECT count(*) FROM django_migrations")
    with request.getfixturevalue("capsys").disabled():
        counts = Counter(table for table, _ in reloads)
        print(f"\n{system}: {migrations} migrations, {len(oracle.read_tables(source))} tables")
        print(f"{len(counts)} tables were loaded again, {len(reloads)} times in all")
        print(*(f"  {table}, {reason}" for table, reason in reloads), sep="\n")

"""A copy never gets the hashes of two keys: not within a run, and not by a repair, a replay or a lost state.

The copy is a SQLite file. Plain SELECTs and `hmac` judge the result.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from node.commands.terminal.failures import FAILED, OK, PARTLY
from tests.node.commands.copy.conftest import COMMAND
from tests.node.running import RunningNode
from tests.support.masked_sources import (
    SECRET,
    Origin,
    build_hash_mask,
    build_rows,
    for_kinds,
    list_hashes,
    node,
    origin,
    store_key,
)

pytestmark = pytest.mark.costly

__all__ = ["node", "origin"]

CHANGED = "the mask_key HASH_KEY has changed"
BY_ID = {"mode": "incremental", "incremental": {"field": "id"}}


@pytest.mark.slow
def test_the_shards_of_a_full_run_use_one_key(origin: Origin) -> None:
    origin.execute(
        "WITH RECURSIVE n(id) AS (SELECT 3 UNION ALL SELECT id + 1 FROM n WHERE id < 40000) "
        f"INSERT INTO people SELECT id, '{SECRET}-' || id, id FROM n"
    )
    limits = {"shards": 4, "concurrency": 1, "rate": "2000/s"}
    origin.write_task(transform=[build_hash_mask(store_key("first key"))], limits=limits)
    origin.is_submitted = True
    origin.collect("submit task.json")
    origin.wait_for_records("read", 1)
    origin.collect("task pause NAME")
    store_key("second key")
    origin.collect("task set NAME rate=none")
    origin.collect("task resume NAME")
    origin.collect("task wait NAME", FAILED)
    assert CHANGED in origin.collect("task errors NAME")
    origin.run()
    assert origin.select("email") == list_hashes("second key", 40000)


@for_kinds("http")
def test_a_retry_uses_the_key_of_its_run(origin: Origin) -> None:
    def write_page(number: int, **more: str) -> None:
        page = {"data": [build_rows("email")[number - 1]], **more}
        (origin.folder / f"{number}.json").write_text(json.dumps(page))

    address = origin.options["url"].removesuffix("people.json")
    origin.options |= {"url": f"{address}1.json", "next": "next", "records": "data"}
    origin.write_task(transform=[build_hash_mask(store_key("first key"))])
    write_page(1, next=f"{address}2.json")
    for key in ("first key", "second key"):
        store_key(key)
        assert "404" in origin.run(fails=True)
        write_page(2)
        store_key("third key")
        assert CHANGED in origin.collect("task retry NAME --wait", FAILED)
        store_key(key)
        origin.collect("task retry NAME --wait")
        assert origin.select("email") == list_hashes(key, 2)
        (origin.folder / "2.json").unlink()


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, BY_ID], ids=["full", "incremental"])
def test_a_comparison_uses_the_key_of_the_copy(origin: Origin, more: dict[str, Any]) -> None:
    origin.write_table(build_rows(), "cities")
    origin.write_task(transform=[build_hash_mask(store_key("first key"))], **more)
    origin.run()
    origin.execute("DELETE FROM people WHERE id = 1")
    store_key("second key")
    assert CHANGED in origin.collect("diff NAME --repair --yes --stream people", PARTLY)
    assert origin.select("email") == list_hashes("first key", 2)
    origin.collect("diff NAME --stream cities")
    origin.run("--full-refresh --yes" if more else "")
    origin.collect("diff NAME --stream people")


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, BY_ID], ids=["full", "incremental"])
def test_a_replay_uses_the_key_of_the_copy(origin: Origin, more: dict[str, Any]) -> None:
    origin.execute("UPDATE people SET city = iif(id = 1, '1', 'two')")
    origin.options = {"plugin": "sql", "path": origin.options["path"], "table": "people"}
    sink = {"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people"}
    steps = [{"plugin": "fields", "types": {"city": "integer"}}, build_hash_mask(store_key("first key"))]
    origin.write_task(sink, transform=steps, **more)
    origin.run(fails=True)
    Path("letters.jsonl").write_text(origin.collect("task errors NAME --dead-letters").replace('"two"', '"2"'))
    store_key("second key")
    if not more:  # a run that is not published leaves the hashes of the first key
        origin.execute("ALTER TABLE people RENAME email TO mail")
        origin.run(fails=True)
    assert CHANGED in origin.collect("task retry NAME --file letters.jsonl --wait", FAILED)
    store_key("first key")
    origin.collect("task retry NAME --file letters.jsonl --wait")
    assert origin.select("email") == list_hashes("first key", 2)


def test_a_replay_into_a_sink_without_history_uses_the_key_of_its_dead_letter(origin: Origin) -> None:
    origin.execute("UPDATE people SET city = iif(id = 1, '1', 'two')")
    origin.options = {"plugin": "sql", "path": origin.options["path"], "table": "people"}
    steps = [{"plugin": "fields", "types": {"city": "integer"}}, build_hash_mask(store_key("first key"))]
    origin.write_task({"plugin": "discard"}, transform=steps)
    origin.run(fails=True)
    Path("letters.jsonl").write_text(origin.collect("task errors NAME --dead-letters").replace('"two"', '"2"'))
    store_key("second key")
    origin.execute("ALTER TABLE people RENAME email TO mail")
    origin.run(fails=True)
    assert CHANGED in origin.collect("task retry NAME --file letters.jsonl --yes --wait", FAILED)
    store_key("first key")
    origin.collect("task retry NAME --file letters.jsonl --yes --wait")


@pytest.mark.slow
def test_a_dead_letter_with_the_hash_of_an_earlier_key_is_not_replayed(origin: Origin) -> None:
    origin.execute("UPDATE people SET city = iif(id = 1, '1', 'two')")
    origin.options = {"plugin": "sql", "path": origin.options["path"], "table": "people"}
    sink = {"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people"}
    steps = [build_hash_mask(store_key("first key")), {"plugin": "fields", "types": {"city": "integer"}}]
    origin.write_task(sink, transform=steps, mode="range", range={"field": "id", "from": 1, "to": 3})
    origin.run(fails=True)
    Path("letters.jsonl").write_text(origin.collect("task errors NAME --dead-letters").replace('"two"', '"2"'))
    origin.execute("DELETE FROM people WHERE id = 2")
    store_key("second key")
    origin.collect("run NAME --full-refresh --yes --wait", OK, PARTLY)
    told = origin.collect("task retry NAME --file letters.jsonl --yes --wait", FAILED)
    assert "an earlier value of the mask_key HASH_KEY" in told
    assert origin.select("email") == list_hashes("second key", 1)


@pytest.mark.slow
def test_the_commands_find_the_key_in_the_sink(origin: Origin, mesh: RunningNode, tmp_path: Path) -> None:
    def collect(command: str, key: str, *options: str, code: int = OK) -> str:
        arguments = [f"{origin.name}/source.db", f"{origin.name}/copy.db", "--table=people", '--set=sink.key=["id"]']
        arguments += ["--set=sink.mode=upsert", f"--set=transform={json.dumps([build_hash_mask('HASH_KEY')])}"]
        variables = os.environ | {"HASH_KEY": key, "XDG_STATE_HOME": str(tmp_path / "state")}
        line = [COMMAND[0], command, *arguments, *options]
        done = subprocess.run(line, cwd=mesh.root, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == code, (done.stdout + done.stderr, origin.select("email"))
        return done.stdout + done.stderr

    collect("copy", "first key")
    origin.execute("DELETE FROM people WHERE id = 1")
    assert CHANGED in collect("diff", "second key", "--repair", code=PARTLY)
    shutil.rmtree(tmp_path / "state")
    assert CHANGED in collect("copy", "second key", "--accept-new", code=FAILED)
    assert origin.select("email") == list_hashes("first key", 2)
    collect("copy", "first key", "--accept-new")

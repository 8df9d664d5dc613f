"""A shard continues from an encrypted checkpoint and from a plain one, and hidden cursors are not shown."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.plugin import Since
from collect_node.schema.spec import TaskSpec
from node.spec.masks import conceal_cursor
from tests.node.execution.pipeline.mask_keys import COPY, PAST, create_file_task, hash_emails, select_emails
from tests.node.execution.pipeline.real_jobs import RealTask, use_fields


@pytest.mark.costly
@pytest.mark.parametrize("first_key", ["", "own"], ids=["plain", "encrypted"])
async def test_a_shard_continues_from_the_checkpoint_of_its_sink(tmp_path: Path, first_key: str) -> None:
    task = create_file_task(tmp_path, COPY)
    planned = await task.run_job("plan", checkpoint_key=first_key)
    [plan] = planned.plans
    assert (await task.run_job("plan", checkpoint_key="own")).plans[0].key == plan.key
    fields = {"plan": plan, "past": PAST, "replaces": True, "attempt": 2}
    assert (await task.run_job("solo", dead_budget=0, checkpoint_key=first_key, **fields)).position is not None
    if first_key:
        assert "--full-refresh" in (await task.run_job("solo", checkpoint_key="other", **fields)).error
        assert "upgrade" in (await task.run_job("solo", **fields)).error
    assert (await task.run_job("solo", checkpoint_key="own", **fields)).state == "done"
    assert select_emails(tmp_path) == hash_emails("key", "abc")


@pytest.mark.parametrize(
    ("steps", "shown"),
    [
        ([use_fields(mask={"email": "redact"})], "4711"),
        ([use_fields(keep=["at"])], "4711"),
        ([{"plugin": "python"}], "4711"),
        ([use_fields(mask={"at": "redact"})], "***"),
        ([use_fields(keep=["id"])], "***"),
        ([use_fields(rename={"at": "day"}), use_fields(drop=["day"])], "***"),
        ([{"plugin": "python", "masks": True}], "***"),
        ([{"plugin": "schema", "new_fields": "discard", "fields": ["at"]}], "4711"),
        ([{"plugin": "schema", "new_fields": "evolve", "fields": ["id"]}], "4711"),
        ([{"plugin": "opaque"}], "***"),
    ],
    ids=str,
)
def test_only_a_hidden_cursor_is_concealed(tmp_path: Path, steps: list[dict[str, Any]], shown: str) -> None:
    spec: dict[str, Any] = {"source": {"plugin": "sql"}, "sink": [COPY], "transform": steps}
    spec |= {"mode": "incremental", "incremental": {"field": "at"}}
    assert conceal_cursor(msgspec.convert(spec, TaskSpec), "", "4711") == shown
    plugins = RealTask(tmp_path, **spec).build_plugins("plan", since=Since("at", 4711))
    plugins.notices.warn("nothing after 4711")
    assert plugins.notices.pending.warnings == (f"nothing after {shown}",)

"""A backup restores a batch, and the task that waits for it."""

import json
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.backup import ImportRequest, ImportResult
from tests.node.features.backup.conftest import CliRunner
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("resumes", [False, True])
def test_a_batch_keeps_its_counts_its_pause_and_its_callback(
    collect: CliRunner, monkeypatch: pytest.MonkeyPatch, *, resumes: bool
) -> None:
    tenant = "resumed" if resumes else "restored"
    task = {"tenant": tenant, "source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}}
    here = f"--tenant {tenant}"
    there = f"{here} --context far"

    def submit_lines(*specs: dict[str, Any]) -> None:
        Path("lines").write_text("\n".join(map(json.dumps, specs)))
        collect("submit --bulk lines --batch pages")

    def read_batch(flags: str) -> dict[str, Any]:
        status = collect.run_json(f"task batch pages {flags}")
        return {key: status[key] for key in ("state", "tasks", "records", "failures", "created_at")}

    submit_lines(task, task, task | {"expect": {"records": 9}})
    collect(f"task batch pages {here} --wait", 1)
    collect(f"tenant pause {tenant}")
    submit_lines(task, task)
    Path("callback.json").write_text(json.dumps(task | {"after_batch": "pages"}))
    callback = collect.run_json("submit callback.json")[0]["id"]
    collect(f"task pause --batch pages {here} --yes")
    collect(f"tenant resume {tenant}")
    saved = read_batch(here)
    assert (saved["state"], saved["tasks"]) == ("paused", {"failed": 1, "paused": 2, "succeeded": 2})

    requests: list[list[str]] = []
    import_tasks = AsyncClient.import_tasks

    async def record_import(client: AsyncClient, request: ImportRequest) -> list[ImportResult]:
        requests.append([history.task for history in request.histories])
        return await import_tasks(client, request)

    monkeypatch.setattr(AsyncClient, "import_tasks", record_import)
    collect("backup drill")
    flag = "--resume" if resumes else ""
    assert "tasks restored: 6" in collect(f"backup restore backup --identity key {there} --yes {flag}")
    assert requests[-1] == [callback], "it must not find a part of its batch"
    assert read_batch(there) == saved

    if not resumes:
        collect(f"task resume {callback} --context far")
    show = f"show {callback} --context far"
    block_until(lambda: "3 of 5 tasks have ended" in (collect.run_json(show).get("reason") or ""))
    collect(f"task resume --batch pages {there} --yes")
    collect(f"task wait {callback} --context far")
    assert read_batch(there)["tasks"] == {"failed": 1, "succeeded": 4}

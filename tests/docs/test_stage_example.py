"""The stage of the page on the architecture works, if one does exactly what the page says."""

import dataclasses
import inspect
import sys
from pathlib import Path
from types import ModuleType

import pytest

from node.core.protocol.jobs import JobReport
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.execution.stages import assembly
from node.job_catalog import handle_job
from tests.docs.blocks import DOCS, read_blocks
from tests.node.execution.conftest import JobHarness, job
from tests.tools.reference import ROOT, load_project_plugins

PAGE = DOCS / "internals" / "architecture.md"


def apply_diff(text: str, diff: str) -> str:
    for hunk in diff.split("@@\n"):
        added, context = (line[1:] for line in hunk.splitlines())
        assert text.count(context) == 1
        text = text.replace(context, f"{added}\n{context}")
    return text


@pytest.mark.parametrize(("size", "limit", "warns"), [(200_000, 5, True), (10, 5, False), (200_000, None, False)])
async def test_a_new_stage_takes_two_files(
    size: int, limit: int | None, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = ModuleType("node.execution.stages.large_rows")
    exec(read_blocks(PAGE, "python")[0], vars(stage))
    monkeypatch.setitem(sys.modules, stage.__name__, stage)
    edited = ModuleType("edited")
    exec(apply_diff(inspect.getsource(assembly), read_blocks(PAGE, "diff")[0]), vars(edited))
    monkeypatch.setattr(assembly, "list_stages", edited.list_stages)

    source = {"plugin": "bench", "records": 2, "record_bytes": size}
    host = dataclasses.replace(JobHarness(tmp_path).make_host(), registry=load_project_plugins(ROOT))
    plugins = JobPlugins(job(source, {"plugin": "discard"}, kind="solo", spec={"limit": limit}), host)
    reports: list[JobReport] = []
    await JobRun(plugins, host, reports.append).run(handle_job)

    report = reports[-1]
    assert (report.state, report.counts.written) == ("done", 2), report.error
    assert ("larger than 100 kB" in str(report.counts.warnings)) == warns

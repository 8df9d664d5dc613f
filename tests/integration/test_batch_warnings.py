"""A tenant's batch reads an API into PostgreSQL, and is told of rejected rows, doubtful texts and overlapping tasks."""

import json
from pathlib import Path

import pytest

from tests.integration.batches import archive_everything, encode_lines, finish
from tests.support.command_line import Capture
from tests.support.paged_api_tenant import MISLABELLED, PAGES, TOKEN, make_task, open_tenant

pytestmark = [pytest.mark.slow, pytest.mark.core]


async def test_rejected_rows_and_warnings_are_counted_by_cause(
    tmp_path: Path, postgresql: str, capsys: Capture
) -> None:
    async with open_tenant(tmp_path, postgresql, nodes=3) as tenant:
        for part in range(4):  # each submit has a slot of its own
            await tenant.run_batch("one", [{"url": f"bad/{part}{n}"} for n in range(5)])
        missing = 20 * 4 - len(tenant.database.read_table("items"))
        _, status = await tenant.run_batch("one", [{"url": f"{MISLABELLED}?shop={n}"} for n in range(30)])

        assert status.tasks == {"partial": 20, "succeeded": 30}
        assert [(each.rows, each.tasks) for each in status.rejections] == [(40, 20), (20, 20)]
        assert sum(each.rows for each in status.rejections) == missing
        (warning,) = status.warnings
        assert warning.tasks == 30
        assert "as it declares" in warning.summary

        for options, code in (([], 0), (["--wait"], 3)):
            shown = await tenant.run_command(capsys, "task", "batch", "one", *options, code=code)
            assert "items_id_check" in shown
            assert warning.summary in shown
            assert TOKEN not in shown


async def test_causes_outlast_the_archive_and_follow_the_dead_letters(
    tmp_path: Path, postgresql: str, capsys: Capture
) -> None:
    async with open_tenant(tmp_path, postgresql) as tenant:
        client = tenant.client
        await tenant.run_batch("one", [{"url": MISLABELLED}])
        _, status = await tenant.run_batch("one", [{"url": "bad/1?unlabelled=1"}])
        assert len(status.warnings) == 2
        archive_everything(tenant.apps[0])
        archived = await client.get_batch("one")
        assert (archived.rejections, archived.warnings) == (status.rejections, status.warnings)
        assert "warned" not in repr((archived, await client.get_cluster()))

        negative, no_number = status.rejections
        await client.discard_dead_letters(no_number.example, cause=no_number.cause, yes=True)
        archive_everything(tenant.apps[0])
        assert (await client.get_batch("one")).rejections == [negative]

        tenant.database.run("ALTER TABLE items DROP CONSTRAINT items_id_check")
        await tenant.run_command(capsys, "task", "retry", negative.example, "--dead-letters")
        replayed = await finish(client, "one")
        assert (replayed.rejections, replayed.warnings) == ([], status.warnings)

        assert replayed.records == len(tenant.database.read_table("items")) == status.records + negative.rows
        archive_everything(tenant.apps[0])
        assert (await client.get_batch("one")).records == replayed.records


async def test_a_cause_shows_no_hidden_value(tmp_path: Path, postgresql: str) -> None:
    transforms = [
        {"plugin": "fields", **step} for step in ({"types": {"email": "integer"}}, {"mask": {"email": "redact"}})
    ]
    async with open_tenant(tmp_path, postgresql) as tenant:
        _, status = await tenant.run_batch("one", [{"url": "bad/1"}], transform=transforms)
        assert [each.rows for each in status.rejections] == [4]
        assert "canary" not in repr(status)


async def test_a_task_for_each_page_gets_a_remedy_that_works(tmp_path: Path, postgresql: str, capsys: Capture) -> None:
    async with open_tenant(tmp_path, postgresql) as tenant:
        for path in ("plain", "linked"):
            sources = [{"url": f"{path}?page={n + 1}", "next": ""} for n in range(PAGES)]
            warnings, status = await tenant.run_batch(path, sources)
            assert (warnings, status.warnings, status.tasks) == ([], [], {"succeeded": PAGES})
        assert sorted(row["id"] for row in tenant.database.read_table("items")) == sorted(list(range(10, 50)) * 2)

        sources = [{"url": f"linked?page={n + 1}"} for n in range(PAGES)]
        answer = await tenant.client.submit_bulk(encode_lines(*map(make_task, sources)), batch="overlapping")
        assert (answer.accepted, len(answer.rejected)) == (0, PAGES)
        assert 'next = ""' in repr(answer.rejected[0])

        files = [tmp_path / f"page{n}.json" for n in range(PAGES)]
        for file, source in zip(files, sources, strict=True):
            file.write_text(json.dumps(make_task(source)))
        assert 'next = ""' in await tenant.run_command(capsys, "submit", *map(str, files), code=1)
        assert len(tenant.database.read_table("items")) == 80

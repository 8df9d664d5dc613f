"""The main mesh learns of what only its sites can see: their mask keys, and the warnings of their runs."""

import hmac
from pathlib import Path

import pytest

from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteNode, run_sql, start_site_mesh
from tests.scenarios.tills import add_sale, build_task
from tests.support.planted_values import HIDE, INCREMENTAL, MARKERS, create_members, list_leaks

pytestmark = [pytest.mark.slow, pytest.mark.campaign]
HASH = {"plugin": "fields", "mask": {"card": "hash"}, "mask_key": {"secret": "MASK"}}


async def store_key(site: SiteNode, key: str) -> None:
    async with site.open_client() as client:
        await client.store_secret("MASK", key)


async def test_the_main_mesh_warns_while_its_sites_have_different_mask_keys(tmp_path: Path) -> None:
    async def wait_for_hashes(*keys: str) -> None:
        wanted = [(hmac.digest(key.encode(), b"card-of-customer-1", "sha256").hex(),) for key in keys]

        async def has_hashes() -> bool:
            return run_sql(mesh.main.root / "warehouse.db", "SELECT card FROM sales ORDER BY _site") == wanted

        await wait_until(has_hashes, f"the sink has the hashes of {keys}")

    async with start_site_mesh(tmp_path) as mesh:
        for name, key in (("berlin", "first key"), ("rome", "second key")):
            site = await mesh.start_site(name, connections={"till": "sqlite:till.db"}, secrets=["MASK"])
            add_sale(site, 1)
            await store_key(site, key)
        task = build_task("sales", transform=[HASH], mode="incremental", incremental={"field": "id"})
        await mesh.client.submit_task(task)
        await wait_for_hashes("first key", "second key")
        seen = await mesh.wait_for_report("rome", "sales", lambda seen: seen.warnings)
        assert "the mask_key MASK has another value than at berlin" in seen.warnings[0]

        await store_key(site, "first key")
        await mesh.client.control_task("sales", "run", {"reload": True}, site="rome", yes=True)
        seen = await mesh.wait_for_report("rome", "sales", lambda seen: seen.error)
        assert "mask_key has changed" in str(seen.error)
        assert seen.warnings
        await wait_for_hashes("first key", "second key")

        await mesh.client.control_task("sales", "run", {"full_refresh": True}, site="rome", yes=True)
        await wait_for_hashes("first key", "first key")
        for name in ("berlin", "rome"):
            await mesh.wait_for_site(name, lambda seen: not seen.problems)


async def test_a_masked_key_and_a_dropped_cursor_do_not_leave_their_site(tmp_path: Path) -> None:
    async def has_rows() -> bool:
        return bool(run_sql(mesh.main.root / "warehouse.db", "SELECT * FROM sales"))

    async with start_site_mesh(tmp_path) as mesh:
        site = await mesh.start_site("berlin", connections={"till": "sqlite:till.db"})
        create_members(site.root / "till.db", "sales")
        await mesh.client.submit_task(build_task("sales", transform=[HIDE], **INCREMENTAL))
        await wait_until(has_rows, "the sink has the rows")
        assert not MARKERS.search(str(await mesh.wait_for_report("berlin", "sales", lambda seen: seen)))
        assert list_leaks(mesh.main.root) == []

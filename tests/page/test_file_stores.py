"""In a real browser: the wizard connects to a real SFTP server and a real S3 store, and copies between them."""

from contextlib import closing
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.support.servers import open_bucket

pytestmark = [NEEDS_BROWSER, pytest.mark.slow]

PASTE = """(input, text) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData('text', text);
    input.dispatchEvent(new ClipboardEvent('paste', { clipboardData, cancelable: true }));
}"""


async def test_a_file_is_copied_from_sftp_to_s3(tmp_path: Path, sshd, s3: str) -> None:
    (tmp_path / "orders.csv").write_text("id,word\n1,a\n2,b\n")
    (tmp_path / "node").mkdir()
    with closing(RunningNode(tmp_path / "node", settings={"network.allow": "127.0.0.0/8"})) as node:
        await wait_until_ready(node.app)
        async with AsyncClient([node.url]) as client, launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(node.url, client)
            await tab.visit("#/new")
            await tab.page.get_by_role("button", name="CSV").click()
            await tab.page.get_by_label("Location").select_option(label="New connection: SFTP")
            await tab.fill("/url", f"sftp://{sshd.user}@{sshd.host}:{sshd.port}{tmp_path}")
            await tab.fill("/options/sftp/host_key", sshd.host_key)
            await tab.page.locator('[data-pointer="/options/sftp/private_key"]').evaluate(PASTE, sshd.private_key)
            await tab.fill("/source/path", "orders.csv")
            await tab.click("Test and continue")

            await tab.page.get_by_role("button", name="JSON Lines One row").click()
            await tab.page.get_by_label("Location").select_option(label="New connection: S3")
            await tab.fill("/url", "s3://files/by-page")
            for name, value in {"endpoint": s3, "access_key": "me", "secret_key": "secret"}.items():
                await tab.fill(f"/options/s3/{name}", value)
            await tab.click("Test and continue")
            await tab.wait_for_text("1\t1\ta\n2\t2\tb")
            await tab.click("Continue")
            await tab.fill("/name", "orders")
            await tab.click("Start the task")
            await tab.page.wait_for_url("**/#/tasks/*")
            assert (await wait_for_task(client, "orders")).state == "succeeded"

    bucket = open_bucket(s3)
    paths = [each["path"] for each in bucket.list("by-page").collect() if each["path"].endswith(".jsonl")]
    assert b"".join(bytes(bucket.get(path).bytes()) for path in paths).count(b"\n") == 2

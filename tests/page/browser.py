"""The Chromium of this host, driven by Playwright."""

import os
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import pytest

from collect_node import AsyncClient
from tests.support.waiting import HANG_TIMEOUT

if TYPE_CHECKING:
    from playwright.async_api import Browser, Page

BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The headless shell comes first, because the whole browser draws its own interface for each new tab."""
CHROMIUM_PATH = next(filter(None, map(shutil.which, BROWSERS)), None)
NEEDS_BROWSER = pytest.mark.skipif(CHROMIUM_PATH is None, reason="needs Chromium")
TIMEOUT_MS = 1000 * HANG_TIMEOUT
AXE_PATH = Path(__file__).parents[2] / ".node-servers/node_modules/axe-core/axe.min.js"
DESKTOP, PHONE = (1280, 800), (390, 844)
FIND_VIOLATIONS = """async () => (await axe.run({ preload: false, resultTypes: ['violations'] })).violations
    .filter(({ impact }) => impact === 'serious' || impact === 'critical')
    .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`))"""


class BrowserTab:
    """`complaints`: messages of the console, exceptions, and what the page's policy forbade."""

    def __init__(self, page: "Page") -> None:
        self.page = page
        self.complaints: list[str] = []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", lambda message: self._note_message(message.text))
        page.on("pageerror", lambda error: self.complaints.append(str(error)))

    def _note_message(self, text: str) -> None:
        is_hint = text.startswith("[DOM] ")  # for password managers, which Chromium prints at some later time
        is_question = "status of 428" in text  # the node asks for a confirmation, and the page shows a dialog
        if not (is_hint or is_question):
            self.complaints.append(text)

    async def sign_in(self, url: str, client: AsyncClient) -> None:
        """With the link of `collect open`."""
        await self.page.goto(f"{url}/#code={(await client.create_session_code()).code}")
        await self.wait_for_text("Sign out")

    async def visit(self, address: str) -> None:
        """Open another view, and wait until it is drawn."""
        shown = await self.page.evaluate("location.hash")
        assert address != shown, "the view is open already, so the browser would report no change"
        await self.page.evaluate(
            "(hash) => new Promise((done) => { onhashchange = () => done(); location.hash = hash; })", address
        )
        await self.page.locator("[aria-busy]").wait_for(state="detached")

    async def read_text(self) -> str:
        return await self.page.inner_text("body")

    async def wait_for_text(self, text: str) -> None:
        from playwright.async_api import expect

        body, exactly = self.page.locator("body"), re.compile(re.escape(text))
        try:
            await expect(body).to_contain_text(exactly, use_inner_text=True, timeout=TIMEOUT_MS)
        except AssertionError as error:
            error.add_note(f"Complaints of the browser: {self.complaints}")
            raise

    async def click(self, text: str) -> None:
        """The first button or link with this text."""
        whole = re.compile(f"^{re.escape(text)}$", re.IGNORECASE)
        await self.page.locator("button, a", has_text=whole).first.click()

    async def fill(self, pointer: str, text: str) -> None:
        """Type into the field for this part of a task."""
        await self.page.fill(f'[data-pointer="{pointer}"]', text)

    async def check_accessibility(self) -> None:
        """Fail on serious findings of axe-core in what is shown. Without `make servers-npm`, nothing is checked."""
        if not AXE_PATH.exists():
            assert os.environ.get("REQUIRE_ALL", "") in ("", "0"), "needs axe-core: run make servers-npm"
            return
        if not await self.page.evaluate("'axe' in window"):
            await self.page.evaluate(f"() => {{ {AXE_PATH.read_text()} }}")
        await self.page.locator("[aria-busy]").wait_for(state="detached")
        violations = await self.page.evaluate(FIND_VIOLATIONS)
        assert not violations, "\n".join(violations)

    async def check_phone_width(self) -> None:
        """Fail if what is shown makes a phone scroll sideways."""
        await self._resize(*PHONE)
        excess = await self.page.evaluate("document.documentElement.scrollWidth - innerWidth")
        await self._resize(*DESKTOP)
        assert excess <= 0, f"{self.page.url} is {excess} pixels too wide"

    async def take_picture(self, name: str, scheme: Literal["light", "dark"] = "light", *, phone: bool = False) -> None:
        """Save the whole page as NAME.png in the folder `PICTURES`, if that environment variable is set."""
        if not (folder := os.environ.get("PICTURES")):
            return
        width, height = PHONE if phone else DESKTOP
        await self.page.emulate_media(color_scheme=scheme)
        await self._resize(width, height)
        if not await self.page.locator("dialog").count():
            await self._resize(width, await self.page.evaluate("document.documentElement.scrollHeight"))
        await self.page.screenshot(path=Path(folder, f"{name}.png"), caret="initial")
        await self._resize(*DESKTOP)
        await self.page.emulate_media(color_scheme="light")

    async def _resize(self, width: int, height: int) -> None:
        await self.page.set_viewport_size({"width": width, "height": height})


@asynccontextmanager
async def launch_chromium() -> AsyncIterator["Browser"]:
    from playwright.async_api import async_playwright

    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=CHROMIUM_PATH, args=["--disable-gpu"]) as browser,
    ):
        yield browser


@asynccontextmanager
async def new_tab(browser: "Browser") -> AsyncIterator[BrowserTab]:
    """It shares no cookies with others."""
    async with await browser.new_page(viewport={"width": DESKTOP[0], "height": DESKTOP[1]}) as page:
        yield BrowserTab(page)

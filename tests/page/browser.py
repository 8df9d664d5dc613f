"""A headless Chromium, driven through its debugging port."""

import asyncio
import itertools
import os
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import ClientSession, ClientWebSocketResponse

COMMAND = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
FLAGS = (
    "--headless=new",
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--remote-debugging-port=0",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium does not start as root with its sandbox
)


class Tab:
    """`complaints`: errors of the console, exceptions, and what the page's policy forbade."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self._socket, self._numbers = socket, itertools.count(1)
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self.complaints: list[str] = []

    async def read(self) -> None:
        """For as long as the tab is there."""
        async for message in self._socket:
            told = message.json()
            if "id" in told:
                self._answers.pop(told["id"]).set_result(told)
            elif told["method"] == "Runtime.exceptionThrown":
                self.complaints.append(str(told["params"]["exceptionDetails"]))
            elif told["method"] == "Runtime.consoleAPICalled":
                self.complaints.append(str(told["params"]["args"]))
            elif told["method"] == "Log.entryAdded" and told["params"]["entry"]["level"] == "error":
                self.complaints.append(str(told["params"]["entry"]))

    async def do(self, method: str, **parameters: Any) -> dict[str, Any]:
        number = next(self._numbers)
        self._answers[number] = answer = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        told = await asyncio.wait_for(answer, 30)
        assert "error" not in told, told
        return dict(told["result"])

    async def evaluate(self, script: str) -> Any:
        """The value of a JavaScript expression; a promise is awaited."""
        told = await self.do("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in told, told
        return told["result"].get("value")

    async def text(self) -> str:
        return str(await self.evaluate("document.body?.innerText ?? ''"))

    async def sees(self, text: str, within: float = 90.0) -> None:
        """Wait until the page shows this text."""
        end = asyncio.get_running_loop().time() + within
        while text not in (shown := await self.text()):
            assert asyncio.get_running_loop().time() < end, f"{text!r} is not in:\n{shown}\n{self.complaints}"
            await asyncio.sleep(0.1)

    async def click(self, text: str) -> None:
        """The first button or link with this text."""
        await self.evaluate(
            "[...document.querySelectorAll('button, a, summary')]"
            f".find((each) => each.innerText.trim().toLowerCase() === {text.lower()!r}).click()"
        )

    async def fill(self, pointer: str, text: str) -> None:
        """Type into the field for this part of a task."""
        await self.evaluate(f"document.querySelector('[data-pointer=\"{pointer}\"]').value = {text!r}")


@asynccontextmanager
async def browser(folder: Path) -> AsyncIterator[Tab]:
    """`folder`: for its profile."""
    assert COMMAND is not None
    process = await asyncio.create_subprocess_exec(
        COMMAND, *FLAGS, f"--user-data-dir={folder}", "about:blank",
        stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        assert process.stderr is not None
        while not (found := re.search(rb"listening on ws://([^/]+)/", await process.stderr.readline())):
            assert process.returncode is None
        address = f"http://{found[1].decode()}"
        async with ClientSession() as http, http.get(f"{address}/json/list") as pages:
            (page,) = [each for each in await pages.json() if each["type"] == "page"]
            async with http.ws_connect(page["webSocketDebuggerUrl"], max_msg_size=0) as socket:
                tab = Tab(socket)
                reading = asyncio.create_task(tab.read())
                for part in ("Runtime", "Log", "Page"):
                    await tab.do(f"{part}.enable")
                yield tab
                reading.cancel()
    finally:
        process.terminate()
        await process.wait()

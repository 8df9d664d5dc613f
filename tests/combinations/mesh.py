"""A main node and one site, both in the process of the test. They share a root."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from collect_node import Client
from tests.combinations.sinks import SITE
from tests.combinations.sources import READER
from tests.combinations.transforms import FUNCTION, MASK_KEY, MASK_SECRET
from tests.node.running import RunningNode, wait_until_ready
from tests.support.ports import reserve_ports
from tests.support.waiting import HANG_TIMEOUT

T = TypeVar("T")
_CONFIG = f"""
network.allow = ["127.0.0.0/8"]
exec.functions = ["{FUNCTION}", "{READER}"]
"""
_GRANTS = f"""
[upstream]
roots = ["default"]
networks = ["127.0.0.0/8"]
secrets = ["{MASK_SECRET}"]
programs = ["{FUNCTION}", "{READER}"]
"""


def poll(ask: Callable[[], T]) -> T:
    """Return the first true answer, or the last one when the time is up."""
    deadline = time.monotonic() + HANG_TIMEOUT
    interval = 0.1
    while not (answer := ask()) and time.monotonic() < deadline:
        time.sleep(interval)
        interval = min(1.0, interval * 1.4)
    return answer


class Mesh:
    """`main`, `site`: clients of the two nodes. They stay valid over a restart."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._port = reserve_ports(3)
        self._nodes: list[RunningNode] = []
        shutil.copy(Path(__file__).with_name("functions.py"), root)
        (root / "main.toml").write_text(_CONFIG)
        (root / "site.toml").write_text(_CONFIG + _GRANTS)
        self.main = self._start_main()
        self.main.change_settings({"sites.interval": 0.5})
        self._token = self.main.add_site(SITE, urls=[f"https://127.0.0.1:{self._port + 2}"]).token
        self.site = self._start_site()
        for client in (self.main, self.site):
            client.store_secret(MASK_SECRET, MASK_KEY)

    def _start_node(self, name: str, port: int, settings: dict[str, str]) -> Client:
        settings = {"http.bind": f"127.0.0.1:{port}", **settings}
        node = RunningNode(self.root, name, settings=settings, file=self.root / f"{name}.toml")
        self._nodes.append(node)
        node.run(wait_until_ready(node.app))
        return Client(node.url)

    def _start_main(self) -> Client:
        return self._start_node("main", self._port, {"sites.bind": f"127.0.0.1:{self._port + 2}"})

    def _start_site(self) -> Client:
        return self._start_node("site", self._port + 1, {"upstream.token": self._token})

    @property
    def main_url(self) -> str:
        return self._nodes[0].url

    @property
    def admin_token(self) -> str:
        return (self._nodes[0].app.config.node.data_dir / "api.token").read_text().strip()

    def start(self) -> None:
        """Start both nodes again."""
        self._start_main()
        self._start_site()

    def close(self) -> None:
        while self._nodes:
            self._nodes.pop().close()

"""MediaWiki, from Debian. On MySQL it holds text as bytes and times as 14 digits, but not on PostgreSQL."""

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from yarl import URL

from tests.interop.applications import Application, serve
from tests.interop.databases import run_psql
from tests.interop.downloads import CACHE, run_program, unpack_debian_package
from tests.support.ports import reserve_ports
from tests.support.servers import ROOT, find_program

PASSWORD = "long-enough-password"
QUERY = """
$api = new ApiMain(new FauxRequest(json_decode('%s', true) + ['action' => 'query']));
$api->execute();
echo json_encode($api->getResult()->getResultData('query', ['Strip' => 'all']));
"""


def install_mediawiki() -> Path:
    """Join its two packages, without their links to the folders of an installed wiki."""
    folder = CACHE / "mediawiki"
    if not (folder / "images").exists():
        shutil.rmtree(folder, ignore_errors=True)
        for package in ("mediawiki", "mediawiki-classes"):
            files = unpack_debian_package(package) / "share" / "mediawiki"
            shutil.copytree(files, folder, symlinks=True, dirs_exist_ok=True)
        for link in filter(Path.is_symlink, folder.iterdir()):
            link.unlink()
        (folder / "extensions").mkdir(exist_ok=True)
        (folder / "images").mkdir()
    return folder


class MediaWiki(Application):
    answers = ("--exclude objectcache", "--exclude updatelog", "--accept sink-column:*vector", "--accept sink-rows:*")

    def run_script(self, url: str, name: str, *arguments: str, text: str = "") -> str:
        script = install_mediawiki() / "maintenance" / name
        return run_program(*self._build_php_command(url), script, *arguments, stdin=text.encode())

    @contextlib.contextmanager
    def serve(self, url: str) -> Iterator[str]:
        """Yield the address for queries to its API."""
        host = f"127.0.0.1:{reserve_ports(1)}"
        address = f"http://{host}/api.php?action=query&format=json"
        command = [*self._build_php_command(url), "-S", host, "-t", str(install_mediawiki())]
        with serve(command, address, self.folder / "mediawiki.log"):
            yield address

    def _build_php_command(self, url: str) -> list[str]:
        return ["env", f"MW_CONFIG_FILE={self.folder / URL(url).scheme / 'LocalSettings.php'}", find_program("php")]

    def _query(self, url: str, **parameters: str) -> Any:
        return json.loads(self.run_script(url, "eval.php", text=QUERY.replace("\n", "") % json.dumps(parameters)))

    def create_schema(self, url: str) -> None:
        address = URL(url)
        is_postgresql = address.scheme == "postgresql"
        (self.folder / address.scheme).mkdir()
        options = {
            "dbtype": "postgres" if is_postgresql else "mysql",
            "dbserver": address.host if is_postgresql else f"{address.host}:{address.port}",
            "dbport": address.port,
            "dbuser": address.user,
            "dbname": address.name,
            "confpath": self.folder / address.scheme,
            "pass": PASSWORD,
        }
        self.run_script(url, "install.php", *(f"--{name}={value}" for name, value in options.items()), "Wiki", "Ada")

    def finish_move(self, url: str) -> None:
        guide = (ROOT / "docs" / "guides" / "move-an-application.md").read_text()
        run_psql(url, "".join(re.findall("(?m)^UPDATE mediawiki.*", guide)).encode())

    def write(self, url: str, label: str) -> None:
        self.run_script(url, "createAndPromote.php", label, PASSWORD)
        for page in (label, "Main Page"):
            text = f"{label} [[Main Page]] http://example.org/" + " walrus [[Category:Seals]]" * (page == label)
            self.run_script(url, "edit.php", "--user", label, "--summary", label, page, text=text)
        self.run_script(url, "protect.php", label)  # until "infinity"
        self.run_script(url, "runJobs.php")

    def read(self, url: str) -> set[str]:
        """A label counts if the search and the category have its page, with its author, text and protection."""
        result = self._query(
            url, generator="categorymembers", gcmtitle="Category:Seals", prop="revisions|info", inprop="protection",
            rvprop="user|content|timestamp", rvslots="main", list="search|allusers", srsearch="walrus", srwhat="text",
        )  # fmt: skip
        labels = {page["title"] for page in result["search"]} & {user["name"] for user in result["allusers"]}
        for page in result["pages"].values():
            assert page["revisions"][0]["slots"]["main"]["content"].startswith(page["title"])
            assert {rule["expiry"] for rule in page["protection"]} == {"infinity"}
        return labels & {page["title"] for page in result["pages"].values()}

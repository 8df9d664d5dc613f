"""Installs and uses Gitea."""

import base64
import contextlib
import os
import uuid
from collections.abc import Iterator
from pathlib import Path

from yarl import URL

from tests.interop.applications import Application, JsonApi, serve
from tests.interop.downloads import install_conda_package, run_program
from tests.support.ports import reserve_ports

AUTHORIZATION = f"Basic {base64.b64encode(b'ada:long-enough').decode()}"
SETTINGS = """
WORK_PATH = {folder}
[database]
DB_TYPE = {engine}
PATH = {url.path}
HOST = {url.host}:{url.port}
USER = {url.user}
NAME = {url.name}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
DISABLE_SSH = true
OFFLINE_MODE = true
[security]
INSTALL_LOCK = true
SECRET_KEY = secret
PASSWORD_HASH_ALGO = pbkdf2_v1
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Warn
"""


class Gitea(Application):
    def create_schema(self, url: str) -> None:
        command = self._configure(url)
        run_program(*command, "migrate")
        user = ("--username=ada", "--password=long-enough", "--email=ada@example.org", "--must-change-password=false")
        run_program(*command, "admin", "user", "create", "--admin", *user)

    def write(self, url: str, label: str) -> None:
        name = uuid.uuid4().hex
        with self.serve(url) as api:
            api.call("POST", "/orgs", username=name)
            api.call("POST", "/user/repos", name=name, description=label, auto_init=True, issue_labels="Default")
            for repository in api.call("GET", "/user/repos"):
                path = f"/repos/{repository['full_name']}"
                api.call("POST", f"{path}/milestones", title=label, due_on="2031-01-01T00:00:00Z")
                issue = api.call("POST", f"{path}/issues", title=label)["number"]
                api.call("POST", f"{path}/issues/{issue}/comments", body=label)
                api.call("PATCH", f"{path}/issues/{issue}", state="closed")
                api.call("POST", f"{path}/releases", tag_name=name, name=label)

    def read(self, url: str) -> set[str]:
        with self.serve(url) as api:
            oldest = min(api.call("GET", "/user/repos"), key=lambda repository: repository["id"])
            path = f"/repos/{oldest['full_name']}"
            fields = {"issues?state=closed": "title", "issues/comments": "body", "releases": "name"}
            shown = [{item[field] for item in api.call("GET", f"{path}/{kind}")} for kind, field in fields.items()]
        return set.intersection(*shown)

    def _configure(self, url: str, port: int = 0) -> list[str | Path]:
        """Write the settings, and return the start of a command. Gitea refuses to run as root."""
        engine = {"postgresql": "postgres", "mysql": "mysql", "": "sqlite3"}[URL(url).scheme]
        file = self.folder / "app.ini"
        file.write_text(SETTINGS.format(folder=self.folder, engine=engine, url=URL(url), port=port))
        user = ["unshare", "--user", "--map-user=nobody", "env", "USER=nobody"] if os.geteuid() == 0 else ["env"]
        return [*user, f"HOME={self.folder}", install_conda_package("gitea", "1.25") / "gitea", "--config", file]

    @contextlib.contextmanager
    def serve(self, url: str) -> Iterator[JsonApi]:
        port = reserve_ports(1)
        address = f"http://127.0.0.1:{port}/api/v1"
        with serve([*self._configure(url, port), "web"], f"{address}/version", self.folder / "gitea.log"):
            yield JsonApi(address, AUTHORIZATION)

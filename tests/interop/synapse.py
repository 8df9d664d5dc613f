"""Installs and uses Synapse, a server for Matrix."""

import contextlib
import json
import re
import uuid
from collections.abc import Iterator
from pathlib import Path

from yarl import URL

from tests.interop.applications import Application, JsonApi, serve
from tests.interop.databases import run_psql
from tests.interop.downloads import install_application, run_program
from tests.support.ports import reserve_ports
from tests.support.servers import ROOT
from tests.support.waiting import block_until

_UNLIMITED = {"per_second": 1000, "burst_count": 1000}
SETTINGS = {
    "server_name": "chat.test",
    "report_stats": False,
    "signing_key": f"ed25519 a_test {'A' * 43}",
    "macaroon_secret_key": "secret",
    "trusted_key_servers": [],
    "federation_domain_whitelist": [],
    "enable_registration": True,
    "enable_registration_without_verification": True,
    "bcrypt_rounds": 4,
    "rc_message": _UNLIMITED,
    "rc_registration": _UNLIMITED,
}


def _count_matches(api: JsonApi, text: str) -> int:
    found = api.call("POST", "/search", search_categories={"room_events": {"search_term": text}})
    return int(found["search_categories"]["room_events"]["count"])


class Synapse(Application):
    answers = ("--exclude applied_schema_deltas", "--advance-sequence *", "--accept column:*_search.value")

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._programs = install_application("synapse", "--only-binary=:all:", "matrix-synapse", "psycopg2-binary")
        self._tokens: dict[str, str] = {}
        """The users stay signed in across the move."""

    def create_schema(self, url: str) -> None:
        options = ("--database-config", self._configure(url), "--run-background-updates")
        run_program(self._programs / "update_synapse_database", *options, folder=self.folder)

    def write(self, url: str, label: str) -> None:
        name = uuid.uuid4().hex
        with self._serve(url) as address:
            ada = self._sign_in(address, "ada")
            guest = self._sign_in(address, f"u{name}")
            ada.call("POST", "/createRoom", name=label, preset="public_chat")
            for room in ada.call("GET", "/joined_rooms")["joined_rooms"]:
                guest.call("POST", f"/join/{room}")
                sent = ada.call("PUT", f"/rooms/{room}/send/m.room.message/{name}", msgtype="m.text", body=label)
                guest.call("POST", f"/rooms/{room}/receipt/m.read/{sent['event_id']}")
            ada.call("POST", "/user/@ada:chat.test/filter", event_fields=[name])
            ada.call("PUT", "/user/@ada:chat.test/account_data/org.test", label=label)
            ada.call("PUT", "/presence/@ada:chat.test/status", presence="online")
            ada.call("PUT", f"/pushrules/global/content/{name}", pattern="walrus", actions=["notify"])
            guest.call("PUT", f"/sendToDevice/m.test/{name}", messages={"@ada:chat.test": {"*": {"label": label}}})
            lists = {"all": {"ranges": [[0, 9]], "required_state": [["m.room.name", ""]], "timeline_limit": 2}}
            sliding = JsonApi(f"{address}/unstable/org.matrix.simplified_msc3575", f"Bearer {self._tokens['ada']}")
            sliding.call("POST", "/sync", lists=lists)

    def read(self, url: str) -> set[str]:
        with self._serve(url) as address:
            ada = self._sign_in(address, "ada")
            ada.call("GET", "/user/@ada:chat.test/filter/0")
            rooms = ada.call("GET", "/sync")["rooms"]["join"].values()
            events = [event for room in rooms for event in room["timeline"]["events"]]
            labels = {event["content"]["body"] for event in events if event["type"] == "m.room.message"}
            block_until(lambda: all(_count_matches(ada, label) for label in labels), every=1)
        return labels

    def finish_move(self, url: str) -> None:
        guide = (ROOT / "docs/guides/move-an-application.md").read_text(encoding="utf-8")
        [statements] = re.findall("TRUNCATE event_search[^`]*", guide)
        run_psql(url, statements.encode())

    def _sign_in(self, address: str, user: str) -> JsonApi:
        if user not in self._tokens:
            account = {"username": user, "password": "secret", "auth": {"type": "m.login.dummy"}}
            self._tokens[user] = JsonApi(address).call("POST", "/v3/register", **account)["access_token"]
        return JsonApi(f"{address}/v3", f"Bearer {self._tokens[user]}")

    def _configure(self, url: str, port: int = 0) -> Path:
        server = URL(url)
        login = {"user": server.user, "host": server.host, "port": server.port, "database": server.name}
        driver, arguments = ("psycopg2", login) if server.scheme else ("sqlite3", {"database": url})
        listener = {"port": port, "bind_addresses": ["127.0.0.1"], "type": "http", "resources": [{"names": ["client"]}]}
        file = self.folder / "synapse.yaml"
        database = {"name": driver, "args": arguments}
        file.write_text(json.dumps({**SETTINGS, "database": database, "listeners": [listener]}))
        return file

    @contextlib.contextmanager
    def _serve(self, url: str) -> Iterator[str]:
        port = reserve_ports(1)
        address = f"http://127.0.0.1:{port}/_matrix/client"
        command = (self._programs / "synapse_homeserver", "--config-path", self._configure(url, port))
        with serve(command, f"{address}/versions", self.folder / "synapse.log"):
            yield address

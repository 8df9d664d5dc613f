"""One message for 200 failed tasks, although the node that sends it is killed."""

from pathlib import Path

import pytest
from msgspec.json import encode

from collect_node.schema.alerts import Silence
from tests.node.services.alerts.inbox import configure_alerts, serve_inbox, wait_for_alert
from tests.scenarios.mesh import LAN_SETUP, Mesh
from tests.support.failing_tasks import FAILING

pytestmark = pytest.mark.processes


@pytest.mark.campaign
async def test_a_successor_sends_one_marked_repeat(tmp_path: Path) -> None:
    async with Mesh(tmp_path, place=lambda _: LAN_SETUP) as mesh, serve_inbox() as inbox:
        sender, witness, _ = sorted(mesh.nodes, key=lambda node: node.id)
        async with witness.open_client() as client:
            silence = await client.request("POST", "/v1/silences", Silence, body=encode({"expires": "1h"}))
            receiver = {"url": inbox.url, "tenant": "default"}
            await configure_alerts(client, {"wait": 2, "resolve_after": "1h", "receivers.ops": receiver})
            await client.submit_bulk(b"\n".join(encode({**FAILING, "name": f"t{n}"}) for n in range(200)))
            await wait_for_alert(client, "200 tasks failed")
            assert inbox.requests == []

            inbox.answering.clear()
            await client.request("DELETE", f"/v1/silences/{silence.id}", Silence)
            await inbox.wait_for_message("200 tasks failed")
            await sender.kill()
            inbox.answering.set()

            await wait_for_alert(client, "is dead")
            await inbox.wait_for_message("tasks failed", count=2)
            for text in ("a later round", "another round"):
                await client.request("POST", "/v1/alerts", dict, body=encode({"text": text, "tenant": "default"}))
                await inbox.wait_for_message(text)
    notes = [body["commonAnnotations"] for body in inbox.find_bodies("tasks failed")]
    assert [(note["count"], note.get("repeat")) for note in notes] == [
        ("200", None),
        ("200", "may be a repeat"),
    ]

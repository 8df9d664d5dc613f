"""The FastAPI application of the guide works against a real node, which the package's own fixture starts."""

from pathlib import Path

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.support.user_projects import run_pytest

PAGE = DOCS / "guides" / "application.md"
CONFTEST = """
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

pytest_plugins = ["collect_node.client.testing"]


class Billing(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(404 if self.path == "/invoices/404" else 200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"number": self.path, "total": 12}).encode())


@pytest.fixture
def billing_url():
    with ThreadingHTTPServer(("127.0.0.1", 0), Billing) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
"""
OTHER_TESTS = """

def test_the_other_routes_and_the_events(temporary_node, billing_url, monkeypatch, caplog):
    monkeypatch.setenv("BILLING_URL", billing_url)
    caplog.set_level("INFO")
    with TestClient(app) as web:
        later = web.post("/orders/1/invoice?delay=1d").json()
        assert web.post("/orders/1/invoice?delay=1d").json() == later
        assert web.post("/orders/1/invoice?delay=2d").status_code == 409
        assert "'soon' is not valid" in web.post("/orders/2/invoice?delay=soon").json()["detail"]

        stored = temporary_node.client.get_task(later["id"])
        assert (stored.spec["priority"], stored.spec["schedule"]) == (8, later["starts_at"])
        assert web.get(f"/tasks/{later['id']}?timeout=0.1").json() == {"state": "pending", "rows": 0}
        assert web.delete(f"/tasks/{later['id']}").json() == {"state": "cancelled"}
        assert web.get(f"/tasks/{later['id']}?timeout=300").json()["state"] == "cancelled"

        missing = web.post("/orders/404/invoice").json()
        assert web.get(f"/tasks/{missing['id']}?timeout=300").json()["state"] == "failed"

        # The application does not say when its stream has begun, so tasks run until it has logged the end of one.
        ends = set()
        for order in range(1000, 1100):
            task = web.post(f"/orders/{order}/invoice").json()
            assert web.get(f"/tasks/{task['id']}?timeout=300").json() == {"state": "succeeded", "rows": 1}
            ends.add(f"{task['id']} is succeeded")
            if ends & set(caplog.messages):
                break
        assert ends & set(caplog.messages)
"""
"""The page shows only one test. These use the rest of its application."""


@pytest.mark.slow
@pytest.mark.processes
def test_the_application_passes_its_tests(tmp_path: Path) -> None:
    *application, test = read_blocks(PAGE, "python")
    files = {"app.py": "\n\n".join(application), "conftest.py": CONFTEST, "test_app.py": test + OTHER_TESTS}
    output = run_pytest(tmp_path, files)
    assert output.splitlines()[-1].startswith("2 passed in"), output

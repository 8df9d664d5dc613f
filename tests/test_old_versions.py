"""Only converters know old releases, and each gate of an upgrade names a protocol that has not expired."""

import re
from pathlib import Path

import pytest

from gossip.versions import OLDEST_PROTOCOL, PROTOCOL

pytestmark = pytest.mark.costly

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("collect_node", "gossip", "node", "plugins", "sharding", "state", "tui")
CONVERTERS = {
    "collect_node/_plugin/old_texts.py",
    "node/features/backup/objects.py",
    "node/commands/cli/cluster/earlier_warnings.py",
    "node/commands/copy/old_state.py",
    "node/execution/pipeline/task_identity.py",
    "node/commands/migrate/old_records.py",
    "node/features/sites/protocol/site_versions.py",
    "plugins/http/old_positions.py",
    "plugins/kafka/state.py",
}
"""The modules that convert or refuse the old forms of a store. CONTRIBUTING.md lists them too."""
RELEASE = re.compile(r'(?<![\d."=v])[1-4]\.\d\.0\b(?!\.\d)|[Vv]ersion 3\.\d\b|"3\.0\."')
GATE = re.compile(r"(?<!def )require_protocol\(\s*([^,]+),|\bsince(?:: ClassVar\[int\])? = (\d+)$", re.MULTILINE)


@pytest.fixture(scope="module")
def sources():
    paths = [path for package in PACKAGES for pattern in ("*.py", "*.js") for path in (ROOT / package).rglob(pattern)]
    return {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in paths}


def test_only_converters_name_a_release(sources):
    assert {name for name, text in sources.items() if RELEASE.search(" ".join(text.split()))} == CONVERTERS
    contributing = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    assert [name for name in CONVERTERS if f"({name})" not in contributing] == []


def test_no_gate_has_expired(sources):
    gates = [(name, "".join(groups)) for name, text in sources.items() for groups in GATE.findall(text)]
    current = [str(protocol) for protocol in range(OLDEST_PROTOCOL + 1, PROTOCOL + 1)]
    assert [(name, protocol) for name, protocol in gates if protocol not in current] == []


def test_only_a_gate_asks_whether_the_mesh_is_upgraded(sources):
    """Code that asks without naming its protocol would become active again with the next one."""
    users = {name for name, text in sources.items() if "outdated_nodes" in text.replace("has_outdated_nodes", "")}
    assert users == {"node/runtime/health.py", "node/spec/model.py", "node/spec/upgrade_gates.py"}

"""libzmq's own weak points, with the real resolver and the real kernel."""

import subprocess
import sys

import pytest

from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.slow
ISOLATED = ("unshare", "--net", "--mount", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def run_fault(name, *prefix):
    command = [*prefix, sys.executable, "-m", "tests.node.mesh.transport.faults", name]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT + 30)
    assert done.returncode == 0, done.stderr


@pytest.mark.core
@pytest.mark.root
def test_a_silent_name_server_delays_no_message_to_other_nodes():
    run_fault("silence_name_server", *ISOLATED)


@pytest.mark.core
@pytest.mark.root
def test_the_connection_to_a_host_that_has_vanished_is_replaced():
    run_fault("lose_host", *ISOLATED)


def test_a_stalled_node_is_not_aborted():
    run_fault("stall_receiver")

"""The signals on which a node leaves the mesh."""

import signal

import pytest

from collect_node.platform.loops import list_stop_signals


@pytest.mark.parametrize(("handler", "obeyed"), [(signal.SIG_DFL, True), (signal.SIG_IGN, False)])
def test_sighup_stops_a_node_unless_it_is_ignored(handler: signal.Handlers, *, obeyed: bool) -> None:
    before = signal.signal(signal.SIGHUP, handler)
    try:
        assert (signal.SIGHUP in list_stop_signals()) == obeyed
        assert {signal.SIGTERM, signal.SIGINT} <= set(list_stop_signals())
    finally:
        signal.signal(signal.SIGHUP, before)

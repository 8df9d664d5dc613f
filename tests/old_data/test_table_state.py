"""The phases of a followed table are stored as version 3.0 stores them."""

from typing import Any

import msgspec

from collect_node._plugin.changes import TableState


def test_each_phase_has_the_stored_form_of_version_3_0() -> None:
    state = TableState()

    def check(phase: str, **stored: Any) -> None:
        assert msgspec.to_builtins(state) == stored
        assert msgspec.convert(stored, TableState).phase == phase

    check("pending")
    state.begin_load("a", stays_live=True)
    check("loading", load="a")
    state.finish_load()
    check("live", live=True, writes=1)
    state.begin_load("b", stays_live=True)
    check("loading", live=True, load="b", writes=1)
    state.stop("dropped")
    check("dropped", status="dropped", writes=1)

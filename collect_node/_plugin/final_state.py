"""Lets a source with one shard pass on what it learns only while it reads, such as the rows at its cursor.

`Source.source_state` is fixed by the plan. Such a source instead puts entries under `FINAL_STATE_KEY` into its last
position. The sink commits that position together with the rows, so the entries survive a crash exactly if the rows do.
Once the run is published, they join the source state.
"""

from typing import Any

FINAL_STATE_KEY = "\nstate"
KNOWN_ROWS_KEY = "known rows"
"""The entry that names rows which the sinks have. The node removes it if a sink has lost rows."""


def read_final_state(position: Any) -> dict[str, Any]:
    """Return the entries that the last position of a shard adds to the source state."""
    entries = position.get(FINAL_STATE_KEY) if isinstance(position, dict) else None
    return entries if isinstance(entries, dict) else {}

"""Decides whether this version may use the state that it finds in a destination.

A sink stores `STATE_FORMAT` with its state, and calls `require_state_format` before it changes anything. A state in
another format could be misread: a published run might look unpublished, and its records would be lost or stored twice.
"""

from collect_node._plugin.errors import Permanent

STATE_FORMAT = 3
"""Raise it when a release would misread the state of the previous one."""


def require_state_format(stored: int, *, place: str, state: str) -> None:
    """Raise Permanent (code "sink-format") unless a state has the current format.

    Args:
        stored: The format that the state names; 0 if it names none.
        place: The destination, such as "the folder out/orders".
        state: What the user must delete to start again, such as "that folder".

    """
    if stored < STATE_FORMAT:
        raise Permanent(
            f"{place} was written by an older version of collect-node, whose state this version cannot use. Nothing "
            f"was changed. Choose another sink, or delete {state} and collect the data again",
            code="sink-format",
        )
    if stored > STATE_FORMAT:
        raise Permanent(
            f"{place} was written by a newer version of collect-node (state format {stored}, not {STATE_FORMAT}). "
            "Nothing was changed. Upgrade this node, or choose another sink",
            code="sink-format",
        )

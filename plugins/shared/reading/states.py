"""The position of a source that keeps a state of its own: a program, or a Python function."""

import msgspec

from collect_node._data.exact_json import to_json
from collect_node.plugin import CollectContext


class ProgramCheckpoint(msgspec.Struct, array_like=True):
    """A position. `batch`: counts the batches. `state`: as JSON. `rows`, `digest`: cover the rows after the state."""

    batch: int = 0
    state: str = "null"
    rows: int = 0
    digest: str = ""
    done: bool = False


def load_checkpoint(context: CollectContext) -> ProgramCheckpoint:
    """Return where the shard continues, or else the state with which the last run has ended."""
    if context.resume is not None:
        return msgspec.convert(context.resume, ProgramCheckpoint)
    since = context.request.since
    match None if since is None else since.value:
        case [int(), str(state), int(), str(), bool()]:
            return ProgramCheckpoint(state=state)
        case user_state:  # none yet, or a user has set the state as the program prints it
            return ProgramCheckpoint(state=to_json(user_state).decode())

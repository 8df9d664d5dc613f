"""The socket on which `collect_node.copy` sends its data to `collect copy`, and `collect_node.read` receives rows.

The child inherits one end of a socket pair, and its source or sink is the address that `format_caller_address` returns.
Each frame is a `HEADER` and a payload:

    copy    child: READY    caller: ROWS or TABLE, any number of times    caller: END, with a `Schema` as JSON
    read    child: TABLE without rows, for the schema    child: TABLE, any number of times    child: END

A socket that closes before END means a failure, and never the end of the data.
"""

import enum
import re
import struct

HEADER = struct.Struct("<BQQ")
"""The `FrameKind`, the number of rows, and the size of the payload in bytes."""


class FrameKind(enum.IntEnum):
    """What a frame says.

    Attributes:
        READY: The sinks were checked, so the caller may consume an iterable that it can read only once.
        ROWS: A list of dicts, as `collect_node._plugin.packing` encodes it.
        TABLE: An Arrow IPC stream.
        PAUSE: Sent instead of END by a copy with a limit, whose data may be endless. It has the `Schema` so far. The
            child answers READY if it needs more rows.
        END: All rows were sent.

    """

    READY = 0
    ROWS = 1
    TABLE = 2
    PAUSE = 3
    END = 4


def format_caller_address(descriptor: int) -> str:
    """Return the address of the socket that the child has inherited under this number."""
    return f"<python {descriptor}>"


def parse_caller_address(address: str) -> int | None:
    """Return the file descriptor of the socket, or None for any other address."""
    match = re.fullmatch(r"<python (\d+)>", address, re.ASCII)
    return int(match[1]) if match else None

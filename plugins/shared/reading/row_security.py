"""Makes rows that PostgreSQL's row-level security would hide an error, as pg_dump does.

The setting is local to each transaction, so it also holds behind a pooler. The server applies it to the tables behind
views, functions and queries too. Writes keep their policies, because the server reports a write that they refuse.
"""

from typing import Annotated

from collect_node._plugin.options import about
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent

HIDDEN_ROWS = "hidden-rows"
"""The code of the error."""
SERVER_FUNCTION = "check_enable_rls"
"""Where the server raises the error. Its SQLSTATE is that of any missing privilege, and its text may be translated."""

AllowHiddenRows = Annotated[
    bool,
    about(
        "PostgreSQL: `true` reads only the rows that row-level security shows to the user. By default a policy that "
        "applies to the user is an error. In a sink, it affects only `collect diff`.",
        True,
    ),
]


def format_row_security(*, allow_hidden_rows: bool) -> str:
    """Return the statement with which a transaction begins."""
    return f"SET LOCAL row_security = {'on' if allow_hidden_rows else 'off'}"


def build_hidden_rows_error(label: str, text: str) -> Permanent:
    """Build the error. `label`: names the database. `text`: the message of the server, which names the table."""
    remedy = SetOption("source.allow_hidden_rows", value=True, text="set allow_hidden_rows = true")
    return Permanent(
        f"{label}: {text}, so rows may be missing; give BYPASSRLS to the user, or to the owner of the view. "
        f"To read only the visible rows, {remedy}",
        code=HIDDEN_ROWS,
    )

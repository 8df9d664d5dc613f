"""Names the owner of a table that the scopes of a task share, and says why a scope cannot write into a table."""

import hashlib
import re
from collections.abc import Sequence

from collect_node._plugin.context import TARGET, Scope
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Permanent, Type


def get_scope_type(scope: Scope) -> Type:
    """Return the type of a scope's column. It takes precedence over the option `types`, and over that of the values."""
    return Type("text", length=255 if scope.column == TARGET else 63)


def is_scope_field(name: str, column: str) -> bool:
    """Check whether a sink could take this name for the column of a scope."""
    return name.strip().casefold() == column


def add_scope_to_key(key: Sequence[str], column: str) -> tuple[str, ...]:
    """Put the column of a scope first. Rows without a key stay without one."""
    return (column, *(name for name in key if not is_scope_field(name, column))) if key else ()


def hash_scope(value: str) -> str:
    return hashlib.blake2b(value.encode(), digest_size=6).hexdigest()


def make_scope_task_id(task: str, value: str) -> str:
    """Return the id under which sinks know the records of one scope."""
    return f"{task}-{hash_scope(value)}"


def name_main_task(task: str) -> str:
    """Return the id of the whole task. The task id of a scope is that id, followed by a digest."""
    return re.sub(r"-[0-9a-f]{12}$", "", task)


def name_shared_owner(task: str) -> str:
    """Return the same name for the task ids of all scopes of a task. No other task can have it."""
    return f"{name_main_task(task)} (sites)"  # a stored name


def is_shared_owner(owner: str) -> bool:
    return owner.endswith(name_shared_owner(""))


def build_missing_column_error(table: str, scope: Scope) -> Permanent:
    return Permanent(
        f"table {table!r} has no text column {scope.column}, so {scope.noun}s cannot write there; "
        "choose another table, or add that column and put it first in the primary key",
        code="table-taken",
    )


def build_lost_rows_error(table: str, noun: str, refresh: Rerun) -> Permanent:
    """Build the error for a scope whose rows are gone. Another scope may have created the dropped table again."""
    return Permanent(
        f"table {table!r} was dropped or emptied, so the copy of this {noun} is incomplete",
        code="sink-behind",
        remedy=("to load it again, ", refresh),
    )


def build_collation_error(table: str, scope: Scope) -> Permanent:
    problem = (
        f"the column {scope.column} of table {table!r} cannot tell the name of this {scope.noun} "
        f"from that of another {scope.noun}"
    )
    return Permanent(f"{problem}; give the column a binary collation", code="table-taken")

"""Names the owner of a table that the sites of a task share, and says why a site cannot write into a table."""

import re

from collect_node.plugin import Permanent, Type
from collect_node.plugin.context import SITE
from collect_node.plugin.remedies import Rerun

SITE_TYPES = {SITE: Type("text", length=63)}
"""Takes precedence over the option `types`, and over the type that the name of a site seems to have."""


def name_main_task(task: str) -> str:
    """Return the id of a task in the main mesh. The task id of a site is that id, followed by a digest."""
    return re.sub(r"-[0-9a-f]{12}$", "", task)


def name_sites_owner(task: str) -> str:
    """Return the same name for the task ids of all sites of a task. No other task can have it."""
    return f"{name_main_task(task)} (sites)"


def build_missing_column_error(table: str) -> Permanent:
    remedy = "choose another table, or add that column and put it first in the primary key"
    problem = f"table {table!r} has no text column {SITE}, so sites cannot write there"
    return Permanent(f"{problem}; {remedy}", code="table-taken")


def build_lost_rows_error(table: str, refresh: Rerun) -> Permanent:
    """Another site may have created a dropped table again, so a mirror must look for its own rows."""
    problem = f"table {table!r} was dropped or emptied, so the copy of this site is incomplete"
    return Permanent(problem, code="sink-behind", remedy=("to load it again, ", refresh))


def build_collation_error(table: str) -> Permanent:
    problem = f"the column {SITE} of table {table!r} cannot tell the name of this site from that of another site"
    return Permanent(f"{problem}; give the column a binary collation", code="table-taken")

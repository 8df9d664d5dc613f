"""Names the owner of a table that the sites of a task share, and says why a site cannot write into a table."""

import re

from collect_node.plugin import Batch, Permanent
from collect_node.plugin.context import SITE


def name_main_task(task: str) -> str:
    """Return the id of a task in the main mesh. The task id of a site is that id, followed by a digest."""
    return re.sub(r"-[0-9a-f]{12}$", "", task)


def name_sites_owner(task: str) -> str:
    """Return the same name for the task ids of all sites of a task. No other task can have it."""
    return f"{name_main_task(task)} (sites)"


def is_empty_site_batch(batch: Batch) -> bool:
    """Check whether a batch has no records, no action, and no field but that of the site. It needs no table."""
    return not (batch.records or (batch.change and batch.change.action) or batch.schema.index_fields().keys() - {SITE})


def build_missing_column_error(table: str) -> Permanent:
    remedy = "choose another table, or add that column and put it first in the primary key"
    problem = f"table {table!r} has no text column {SITE}, so sites cannot write there"
    return Permanent(f"{problem}; {remedy}", code="table-taken")


def build_collation_error(table: str) -> Permanent:
    problem = f"the column {SITE} of table {table!r} cannot tell the name of this site from that of another site"
    return Permanent(f"{problem}; give the column a binary collation", code="table-taken")

"""Follows a log through failovers, and on standbys.

A promoted standby begins a new *timeline*. Its log equals that of the old primary up to the *fork*. What the old
primary has written after the fork is lost, so a task can continue only if its sink has nothing from there.
"""
# ruff: noqa: S608 -- values are parameters

import re

from collect_node.plugin import Retryable
from plugins.postgresql.replication import ReplicationStream, parse_lsn
from plugins.sql.database import PLACEHOLDER, Database

STANDBY_VERSION = 160_000
"""The first version that decodes its log on a standby."""
FAILOVER_VERSION = 170_000
"""The first version whose standbys synchronise slots."""
SERVER_START = "SELECT extract(epoch FROM pg_postmaster_start_time())::text"
"""Tells the servers of a cluster apart. They all have the same system identifier."""
LOG_END = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END"
"""SQL for a position after all transactions that are visible."""


def build_promotion_error(db: Database) -> Retryable:
    return Retryable(
        f"{db.label}: the server is a standby, and the task's replication slot is that of the primary; "
        "promote this server, or let the URL lead to the primary",
        code="unreachable",
    )


async def find_fork(stream: ReplicationStream, earlier: str, current: str) -> int | None:
    """Return the position at which the server has left the timeline `earlier`; None if it does not descend from it."""
    if int(current) < int(earlier):
        return None
    _, history = await stream.run_command(f"TIMELINE_HISTORY {int(current)}")
    forks = dict(re.findall(r"^(\d+)\t(\w+/\w+)", history or "", re.MULTILINE))
    return parse_lsn(forks[earlier]) if earlier in forks else None


async def explain_held_log(db: Database, slot: str) -> str:
    """Say why the primary sends nothing to a failover slot, if it waits for a standby that is away; otherwise ""."""
    absent = [name for (name,) in await db.fetch_rows(_ABSENT_STANDBYS, slot)]
    if not absent:
        return ""
    return (
        f"the server holds back its changes until the standby with the slot {absent[0]} has them, but no standby uses "
        "that slot; start the standby, or remove the slot from synchronized_standby_slots"
    )


_ABSENT_STANDBYS = f"""
SELECT name FROM regexp_split_to_table(current_setting('synchronized_standby_slots', true), '[,"[:space:]]+') AS name
WHERE name <> '' AND NOT pg_is_in_recovery()
  AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = lower(name) AND active)
  AND EXISTS (SELECT FROM pg_replication_slots AS slot
              WHERE slot_name = {PLACEHOLDER}::text AND to_jsonb(slot) ->> 'failover' = 'true')"""

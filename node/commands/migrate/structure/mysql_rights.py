"""Finds the views, routines, triggers and events of MySQL that would gain rights with the sink's user as definer."""

from collections.abc import Sequence

from collect_node.plugin import Permanent
from node.commands.migrate.structure.plan import Finding, StructurePlan
from plugins.mysql.definitions import collect_privileges, read_grants
from plugins.mysql.dialect import Mysql

_ON_DATABASE = {"SELECT", "INSERT", "UPDATE", "DELETE", "CREATE", "ALTER", "DROP", "EXECUTE"}
_ON_SERVER = {*_ON_DATABASE, "SUPER", "FILE", "CREATE USER"}
"""The privileges that are compared. All versions of both servers have them."""
_DEFINERS = tuple(
    f"SELECT {kind}, {noun}_name, definer FROM information_schema.{view} WHERE {noun}_schema = DATABASE() {condition}"  # noqa: S608
    for kind, noun, view, condition in (
        ("'view'", "table", "views", "AND security_type = 'DEFINER'"),
        ("lower(routine_type)", "routine", "routines", "AND security_type = 'DEFINER'"),
        ("'trigger'", "trigger", "triggers", ""),
        ("'event'", "event", "events", ""),
    )
)


async def find_changed_definers(source: Mysql, sink: Mysql, plan: StructurePlan) -> list[Finding]:
    """Report those that the plan creates."""
    created = {(statement.kind, statement.subject) for statement in plan.statements}
    problems = dict[str, str]()
    findings = []
    for statement in _DEFINERS:
        for row in await source.fetch_rows(statement):
            kind, name, definer = (value.decode() if isinstance(value, bytes) else value for value in row)
            if definer not in problems:
                problems[definer] = await _explain_gain(source, sink, definer)
            if problems[definer] and (kind, name) in created:
                message = f"this {kind} would run with the rights of the sink's user, {problems[definer]}"
                remedy = "read its definition before you accept it, or migrate as a user with the definer's rights"
                findings.append(Finding("loss", "definer", name, message, remedy))
    return findings


async def _explain_gain(source: Mysql, sink: Mysql, definer: str) -> str:
    """Say what the sink's user may do beyond a definer such as `app@localhost`; "" if there is nothing."""
    question = "SELECT current_user(), DATABASE()"
    [[reader, database]] = await source.fetch_rows(question)
    [[writer, sink_database]] = await sink.fetch_rows(question)

    user, _, host = definer.rpartition("@")
    account = "@".join(map(source.quote_name, filter(None, (user, host))))  # a role of MariaDB has no host
    try:
        old = await read_grants(source, "" if definer == reader else account)
    except Permanent:
        is_harmless = user in ("root", writer.rpartition("@")[0])
        return "" if is_harmless else f"and the source does not show those of its definer {definer}"

    new = [grant for grant in await read_grants(sink) if not grant.endswith(" TO PUBLIC")]
    others = [name for (name,) in await sink.fetch_rows("SHOW DATABASES") if name != sink_database]
    # Compare the rights on the server, on the migrated database, and on each other database of the sink.
    for before, after in [("*", "*"), (database, sink_database), *zip(others, others, strict=True)]:
        if gained := _list_privileges(new, after) - _list_privileges(old, before):
            return f"who has {', '.join(sorted(gained))} on {after}.*, unlike its definer {definer}"
    return ""


def _list_privileges(grants: Sequence[str], database: str) -> set[str]:
    compared = _ON_SERVER if database == "*" else _ON_DATABASE
    held = collect_privileges(grants, database, has_wildcards=True).get("*", set())
    return compared if "ALL PRIVILEGES" in held else compared & held

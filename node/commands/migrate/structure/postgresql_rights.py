"""Keeps the objects that a migration creates in PostgreSQL from giving a role a right that it lacked.

Owners and grants are not copied, which mostly takes rights away. There are three exceptions:

- PUBLIC may use each new routine, type and language. So the source's revocations are repeated.
- Some objects run with the rights of their owner, who is now the sink's user. They are losses.
- The default privileges of the sink's user apply to each new object. They are losses too.
"""
# ruff: noqa: S608 -- the statements are constants

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from collect_node.grouping import group_pairs
from node.commands.migrate.structure.catalog import fetch_qualified_rows
from node.commands.migrate.structure.pg_archive import DumpEntry
from node.commands.migrate.structure.plan import Finding
from node.commands.migrate.structure.quoting import quote_text
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import PLACEHOLDER, Database

_DEFINER_PROBLEMS = {
    "definer": "it is SECURITY DEFINER, and would run with the rights of {user} in the sink, not those of {owner}",
    "rewrite": "with the rights of {user} in the sink, it would reach rows that its owner {owner} may not",
    "load": "the load would run this code of {owner} with the rights of {user}, who is an administrator of the sink",
    "privileged": "it uses {names} with the rights of {user}, who is an administrator of the sink, unlike {owner}",
}
_DEFAULT_KINDS = {"r": "tables", "S": "sequences", "f": "routines", "T": "types", "n": "schemas"}


class _Right(NamedTuple):
    """One privilege on one object.

    `kind`: as in GRANT. `identity`: the quoted name of the object; "" for the database.
    """

    privilege: str
    kind: str
    identity: str

    def __str__(self) -> str:
        return f"{self.privilege} ON {self.kind} {self.identity}".rstrip()


async def keep_revocations(
    source: Database, sink: Database, entries: Sequence[DumpEntry]
) -> tuple[list[DumpEntry], list[Finding]]:
    """Add to the entries what the source has revoked from PUBLIC. Objects that the sink has already get only a note."""
    rows = await fetch_qualified_rows(source, f"{_PUBLIC_RIGHTS} WHERE NOT is_held ORDER BY 2, 3, 1")
    revoked = {_Right(*right): (catalog, oid) for *right, _, catalog, oid in rows}
    identities = [right.identity for right in revoked]
    rows = await fetch_qualified_rows(sink, f"{_PUBLIC_RIGHTS} WHERE identity = ANY({PLACEHOLDER}::text[])", identities)
    in_sink = {_Right(*right): is_held for *right, is_held, _, _ in rows}

    by_entry = group_pairs(
        (object_id, right)
        for right, object_id in revoked.items()
        if right not in in_sink and right.kind != "SCHEMA"  # PUBLIC has no rights in a new schema
    )

    notes = []
    if kept := ", ".join(str(right) for right in revoked if in_sink.get(right)):
        message = f"PUBLIC already has rights in the sink that it lacks in the source: {kept}"
        notes.append(Finding("note", "public-rights", "", message, "revoke them in the sink"))
    return [new for entry in entries for new in _add_revocations(entry, by_entry.get(entry.id, []))], notes


def _add_revocations(entry: DumpEntry, rights: Sequence[_Right]) -> Iterator[DumpEntry]:
    """Yield an entry with its REVOKE statements, so that they run in the transaction that creates its object.

    An extension's REVOKE statements get their own entry, because it is created even if they are not allowed.
    """
    if entry.type == "EXTENSION" and rights:
        yield entry
        yield entry._replace(type="REVOCATION", sql=";\n".join(map(_format_checked_revocation, rights)))
    else:
        yield entry._replace(sql=";\n".join([entry.sql, *(f"REVOKE {right} FROM PUBLIC" for right in rights)]))


def _format_checked_revocation(right: _Right) -> str:
    """Return a REVOKE that fails if it has no effect.

    A superuser owns the members of a trusted extension, and a REVOKE by another user only warns.
    """
    kind = "function" if right.kind == "ROUTINE" else right.kind.lower()
    is_held = f"has_{kind}_privilege('public', {quote_text(right.identity)}, '{right.privilege}')"
    failure = f"RAISE insufficient_privilege USING MESSAGE = {quote_text(f'PUBLIC would keep {right}')}"
    steps = f"IF {is_held} THEN REVOKE {right} FROM PUBLIC; END IF; IF {is_held} THEN {failure}; END IF;"
    return "DO " + quote_text(f"BEGIN {steps} END")


async def find_changed_owners(source: Database, sink: Database, entries: Sequence[DumpEntry]) -> list[Finding]:
    """Report the entries that would run with other rights than in the source."""
    [[user, *powers]] = await fetch_qualified_rows(sink, _SINK_USER)
    by_id = {entry.id: entry for entry in entries}
    findings = {}
    for catalog, oid, reason, owner, names in await fetch_qualified_rows(source, _CHANGED_OWNERS, user, *powers):
        if entry := by_id.get((catalog, oid)):
            subject = source.qualify_table(entry.schema, entry.name)
            message = _DEFINER_PROBLEMS[reason].format(user=user, owner=owner, names=names)
            remedy = f"read its definition before you accept it, or migrate as {owner} with the same rights"
            findings[subject] = Finding("loss", "definer", subject, message, remedy)
    return [findings[subject] for subject in sorted(findings)]


async def find_default_privileges(
    model: Database, sink: Database, schemas: Collection[str | None], *, only_tables: bool = False
) -> list[Finding]:
    """Report the roles that would get rights on new objects in these schemas.

    `model`: the database that shows which rights they have now: the source, or a sink that has the tables.
    """
    gains = defaultdict[str, list[str]](list)
    for role, kind, privilege, places in await fetch_qualified_rows(sink, _DEFAULT_PRIVILEGES, list(schemas)):
        if only_tables and kind != "r":
            continue
        is_comparable = isinstance(model, Postgresql)
        if not is_comparable or await fetch_qualified_rows(model, _LACKS_PRIVILEGE, kind, places, privilege, role):
            gains[role].append(f"{privilege} on new {_DEFAULT_KINDS[kind]}")
    message = "the sink's default privileges would give this role more than it has now: "
    remedy = "accept that, or remove them with ALTER DEFAULT PRIVILEGES in the sink"
    return [
        Finding("loss", "default-privileges", role, message + ", ".join(rights), remedy)
        for role, rights in gains.items()
    ]


_PUBLIC_RIGHTS = """
WITH parts AS (SELECT * FROM pg_depend WHERE deptype IN ('e', 'i')),
rights(catalog, id, kind, privilege, is_held) AS (
  SELECT tableoid, oid, 'ROUTINE', 'EXECUTE', has_function_privilege('public', oid, 'EXECUTE') AND (
    NOT prosecdef OR has_schema_privilege('public', pronamespace, 'USAGE')
                     AND has_database_privilege('public', current_database(), 'CONNECT'))
  FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT tableoid, oid, 'TYPE', 'USAGE', has_type_privilege('public', oid, 'USAGE')
  FROM pg_type WHERE oid >= 16384 AND typtype <> 'm' AND oid NOT IN (SELECT typarray FROM pg_type)
  UNION ALL SELECT tableoid, oid, 'LANGUAGE', 'USAGE', has_language_privilege('public', oid, 'USAGE')
  FROM pg_language WHERE lanpltrusted
  UNION ALL SELECT tableoid, oid, 'TABLE', 'SELECT', has_table_privilege('public', oid, 'SELECT')
  FROM pg_class WHERE (tableoid, oid) IN (SELECT classoid, objoid FROM pg_init_privs WHERE privtype = 'e')
  UNION ALL SELECT tableoid, oid, 'SCHEMA', name, has_schema_privilege('public', oid, name)
  FROM pg_namespace, unnest(ARRAY['USAGE', 'CREATE']) AS name WHERE nspname !~ '^pg_'
  UNION ALL SELECT tableoid, oid, 'DATABASE', name, has_database_privilege('public', oid, name)
  FROM pg_database, unnest(ARRAY['CONNECT', 'TEMPORARY']) AS name WHERE datname = current_database())
SELECT * FROM (
  SELECT privilege, kind, CASE kind WHEN 'DATABASE' THEN '' ELSE (pg_identify_object(catalog, id, 0)).identity END
         AS identity, is_held, coalesce(top.refclassid, parent.refclassid, catalog) AS catalog,
         coalesce(top.refobjid, parent.refobjid, id) AS id
  FROM rights LEFT JOIN parts AS parent ON (parent.classid, parent.objid) = (catalog, id)
  LEFT JOIN parts AS top ON (top.classid, top.objid) = (parent.refclassid, parent.refobjid)) AS named"""
"""What PUBLIC may get without a grant of ours, whether it has that, and the object whose statement brings it.

A SECURITY DEFINER routine also counts as revoked if its schema or database is closed, since the sink's may be open.
"""
_SINK_USER = """
SELECT rolname::text, rolsuper, rolcreaterole, rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = current_user"""
_HARMLESS_VOLATILE = (
    "^(random|setseed|gen_random_|gen_salt|pgp_|uuid|clock_timestamp|timeofday|array_sample|array_shuffle|pg_sleep"
    "|pg_partition_|pg_(relation|total_relation|table|indexes)_size)"
)
"""Any other volatile function may run SQL, use files or change the server, also one that a later version adds."""
_PRIVILEGED_STABLE = (
    "^((table|schema|database)_to_xml|current_setting|pg_show_all_settings|pg_stat_get_(activity|backend|progress|wal_)"
    "|crosstab|connectby|xpath_table)"
)
"""The stable functions of PostgreSQL and its supplied extensions that run SQL, or show more to an administrator."""
_EVALUATED = """
parts(relation, catalog, id, tree) AS (
  SELECT t.oid, t.tableoid, t.oid, partexprs::text
  FROM pg_class AS t LEFT JOIN pg_partitioned_table ON partrelid = t.oid WHERE relkind IN ('r', 'p', 'm')
  UNION ALL SELECT conrelid, tableoid, oid, conbin::text FROM pg_constraint WHERE contype = 'c'
  UNION ALL SELECT indrelid, 'pg_class'::regclass::oid, indexrelid, concat(indexprs, indpred) FROM pg_index
  UNION ALL SELECT stxrelid, tableoid, oid, to_jsonb(s) ->> 'stxexprs' FROM pg_statistic_ext AS s
  UNION ALL SELECT adrelid, d.tableoid, d.oid, adbin::text
  FROM pg_attrdef AS d JOIN pg_attribute AS a ON (attrelid, attnum) = (adrelid, adnum)
  WHERE to_jsonb(a) ->> 'attgenerated' <> ''),
trees AS (
  SELECT catalog, id, tree FROM parts
  UNION ALL SELECT tableoid, oid, typdefaultbin::text FROM pg_type WHERE typtype = 'd'
  UNION ALL SELECT tableoid, oid, ':funcid ' || oprcode::oid FROM pg_operator
  UNION ALL SELECT 'pg_class'::regclass::oid, ev_class, ev_action::text FROM pg_rewrite WHERE ev_type = '1'),
used(root_catalog, root, owner, catalog, id) AS (
  SELECT t.tableoid, t.oid, relowner, catalog, id FROM parts JOIN pg_class AS t ON t.oid = relation AND t.oid >= 16384
  UNION SELECT t.tableoid, t.oid, typowner, c.tableoid, c.oid
        FROM pg_constraint AS c JOIN pg_type AS t ON t.oid = contypid
  UNION SELECT root_catalog, root, owner, refclassid, refobjid FROM used
        LEFT JOIN pg_rewrite AS r ON catalog = 'pg_class'::regclass AND ev_class = id AND ev_type = '1', LATERAL (
          SELECT refclassid, refobjid FROM pg_depend
          WHERE (classid, objid) = (coalesce(r.tableoid, catalog), coalesce(r.oid, id))
          UNION SELECT tableoid, unnest(ARRAY[oprcom, oprnegate]) FROM pg_operator
          WHERE (tableoid, oid) = (catalog, id)) AS needed)"""
"""`used`: what the load evaluates for each table, materialized view or domain, which is its `root`.

`trees`: the parsed expressions. Only they name built-in functions and catalogues, which pg_depend leaves out.
Column defaults, triggers, rules and other views call functions only later, with the rights of the statement's user.
"""
_CHANGED_OWNERS = f"""
WITH RECURSIVE {_EVALUATED},
owners AS (
  SELECT oid AS owner, rolname::text, rolname::text <> name AS is_other, rolsuper OR rolbypassrls AS has_bypassed,
         NOT rolsuper AND (is_super OR creates_roles > rolcreaterole) AS is_promoted, bypasses
  FROM pg_roles, (SELECT {PLACEHOLDER}::text, {PLACEHOLDER}::bool, {PLACEHOLDER}::bool, {PLACEHOLDER}::bool)
       AS sink(name, is_super, creates_roles, bypasses))
SELECT p.tableoid, p.oid, CASE WHEN prosecdef THEN 'definer' ELSE 'load' END, rolname, ''
FROM pg_proc AS p JOIN owners ON owner = proowner
WHERE prosecdef AND (is_other OR is_promoted OR bypasses > has_bypassed)
   OR is_promoted AND p.oid IN (SELECT id FROM used WHERE catalog = 'pg_proc'::regclass)
UNION
SELECT root_catalog, root, 'privileged', rolname, string_agg(DISTINCT coalesce(proname, relname)::text, ', ')
FROM used JOIN owners USING (owner) JOIN trees USING (catalog, id)
CROSS JOIN regexp_matches(tree, ':(?:(?:funcid|opfuncid|aggfnoid|winfnoid) ([0-9]+)|relid ([0-9]+))', 'g') AS ids
LEFT JOIN pg_proc AS p ON p.oid = ids[1]::oid
LEFT JOIN pg_class AS t ON t.oid = ids[2]::oid AND t.oid < 16384 AND (id >= 16384 OR relname <> 'pg_authid')
WHERE is_promoted AND (
  NOT has_table_privilege(owner, t.oid, 'SELECT') OR NOT has_function_privilege(owner, p.oid, 'EXECUTE')
  OR NOT prosecdef AND proowner NOT IN (SELECT owner FROM owners WHERE is_promoted)
     AND (proname ~ '{_PRIVILEGED_STABLE}' OR provolatile = 'v' AND proname !~ '{_HARMLESS_VOLATILE}'))
GROUP BY 1, 2, 4
UNION
SELECT v.tableoid, v.oid, 'rewrite', rolname, ''
FROM pg_rewrite AS r JOIN pg_class AS v ON v.oid = ev_class AND v.oid >= 16384 JOIN owners ON owner = v.relowner
JOIN LATERAL (
  SELECT refobjid, refobjsubid FROM pg_depend WHERE (classid, objid, refclassid) = (r.tableoid, r.oid, v.tableoid)
  UNION SELECT ids[1]::oid, NULL FROM regexp_matches(concat(ev_qual, ev_action), ':relid ([0-9]+)', 'g') AS ids
        WHERE ids[1]::oid < 16384) AS reached ON refobjid <> v.oid
JOIN pg_class AS t ON t.oid = refobjid AND t.relkind IN ('r', 'p', 'v', 'm', 'f')
WHERE (v.oid IN (SELECT id FROM used WHERE catalog = 'pg_class'::regclass) OR NOT EXISTS (
         SELECT FROM pg_options_to_table(v.reloptions)
         WHERE ev_type = '1' AND CASE option_name WHEN 'security_invoker' THEN option_value::bool END))
  AND (CASE WHEN ev_type <> '1' THEN NOT pg_has_role(owner, t.relowner, 'USAGE')
            WHEN refobjsubid IS NULL THEN NOT has_table_privilege(owner, t.oid, 'SELECT')
            WHEN refobjsubid = 0 THEN NOT has_any_column_privilege(owner, t.oid, 'SELECT')
            ELSE NOT has_column_privilege(owner, t.oid, refobjsubid::int2, 'SELECT') END
       OR t.relrowsecurity AND NOT has_bypassed AND CASE WHEN t.relforcerowsecurity THEN bypasses OR is_other
                                                         ELSE NOT pg_has_role(owner, t.relowner, 'USAGE') END)"""
"""Each object with its key in `_DEFINER_PROBLEMS`, its owner and what it uses. Takes the row of `_SINK_USER`.

A view counts only if privileges or row-level security limit what its owner reads, and a rule only if it uses a table of
another owner. The public views of pg_authid, such as pg_roles, hide passwords from an administrator too.
"""
_DEFAULT_PRIVILEGES = f"""
SELECT coalesce(rolname::text, 'PUBLIC'), defaclobjtype::text, privilege_type, array_agg(place)
FROM pg_default_acl LEFT JOIN pg_namespace AS n ON n.oid = defaclnamespace
JOIN unnest({PLACEHOLDER}::text[]) AS place ON defaclnamespace = 0 OR place = nspname,
     aclexplode(defaclacl) LEFT JOIN pg_roles AS r ON r.oid = grantee
WHERE pg_get_userbyid(defaclrole) = current_user
  AND CASE grantee WHEN 0 THEN defaclobjtype NOT IN ('f', 'T') ELSE NOT pg_has_role(grantee, defaclrole, 'USAGE') END
GROUP BY 1, 2, 3 ORDER BY 1, 2, 3"""
"""Each role, kind of object and privilege, with its schemas. `keep_revocations` sees to PUBLIC's routines and types."""
_LACKS_PRIVILEGE = f"""
SELECT FROM (
  SELECT CASE relkind WHEN 'S' THEN 'S' ELSE 'r' END, relnamespace, relowner,
         CASE WHEN NOT relrowsecurity THEN relacl END
  FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relname !~ '^_collect_'
  UNION ALL SELECT 'f', pronamespace, proowner, proacl FROM pg_proc WHERE proacl IS NOT NULL
  UNION ALL SELECT 'T', typnamespace, typowner, typacl FROM pg_type WHERE typacl IS NOT NULL
  UNION ALL SELECT 'n', oid, nspowner, nspacl FROM pg_namespace WHERE nspname <> 'public'
) AS objects(kind, space, owner, acl) JOIN pg_namespace AS n ON n.oid = space
WHERE kind = {PLACEHOLDER}::text AND nspname = ANY({PLACEHOLDER}::text[]) AND NOT EXISTS (
  SELECT FROM (SELECT owner UNION SELECT grantee FROM aclexplode(acl) WHERE privilege_type = {PLACEHOLDER}::text)
       AS holders(holder) LEFT JOIN pg_roles AS r ON rolname = {PLACEHOLDER}::text
  WHERE holder = 0 OR pg_has_role(r.oid, holder, 'USAGE'))
LIMIT 1"""
"""Grants on a table with row-level security do not count, because the sink turns that on only after the load."""

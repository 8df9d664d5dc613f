"""Lists the tables of all schemas, with two statements however many there are.

The tables of an extension are chosen as pg_dump does it. `CREATE EXTENSION` fills them, so they are left out, unless
the extension has declared with `pg_extension_config_dump` that some of their rows are the user's.
"""
# ruff: noqa: S608 -- identifiers are quoted, and the conditions are those that pg_dump runs

from plugins.sql.database import Database, TableSurvey


async def survey_tables(db: Database, *, with_extensions: bool) -> TableSurvey:
    """See `DatabaseCatalog.survey_tables`."""
    survey = TableSurvey()
    declared = dict[str, tuple[str, str]]()
    """The name of a table -> its extension, and the SQL after FROM that gives the user's rows."""
    async with db.combine_statements():
        for schema, table, rows, is_readable, extension, condition in await db.fetch_rows(_TABLES):
            name = db.qualify_table(schema, table)
            # `condition` selects the user's rows in a table of an extension; None if it has not declared any.
            if extension is not None and (condition is None or not (with_extensions and is_readable)):
                survey.extension_tables.setdefault(extension, []).append(name)
            elif extension is not None:
                declared[name] = (extension, f"ONLY {db.quote_name(schema, table)} {condition}\n")
                survey.tables[name] = None
            elif is_readable:
                survey.tables[name] = rows
            else:
                survey.unreadable_schemas.setdefault(schema, []).append(name)

        tests = ", ".join(f"EXISTS (SELECT FROM {source})" for _, source in declared.values())
        [[filled]] = await db.fetch_rows(f"SELECT ARRAY[{tests}]") if declared else [[()]]

    for (name, (extension, source)), has_rows in zip(declared.items(), filled, strict=True):
        survey.extension_tables.setdefault(extension, []).append(name)
        if has_rows:
            survey.user_rows[name] = f"(SELECT * FROM {source})"
        else:  # a copy without rows would empty the table in a sink that has the extension
            del survey.tables[name]
    return survey


_TABLES = r"""
WITH listed AS (
  SELECT t.oid, nspname, relname, reltuples, has_schema_privilege(relnamespace, 'USAGE') AS is_usable,
         has_any_column_privilege(t.oid, 'SELECT') AS may_select
  FROM pg_class AS t JOIN pg_namespace AS n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p') AND nspname !~ '^(pg_|information_schema$|_collect$)' AND relname !~ '^_collect_'
    AND NOT (relispartition AND EXISTS (
      SELECT FROM pg_inherits JOIN pg_class AS parent ON parent.oid = inhparent
      WHERE inhrelid = t.oid AND has_schema_privilege(parent.relnamespace, 'USAGE'))))
SELECT nspname::text, relname::text, nullif(reltuples, -1)::int8,
       is_usable AND nspname <> '*' AND CASE WHEN extname IS NULL
         THEN nspname = 'public' OR bool_or(may_select) FILTER (WHERE extname IS NULL) OVER (PARTITION BY nspname)
         ELSE may_select AND NOT row_security_active(listed.oid) END,
       extname::text, extcondition[array_position(extconfig, listed.oid)]
FROM listed
LEFT JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = listed.oid AND deptype = 'e'
LEFT JOIN pg_extension ON pg_extension.oid = refobjid
ORDER BY nspname <> 'public', nspname, relname"""
"""A schema is unreadable if the user can read none of its tables. A single unreadable table is listed, and fails."""

"""The structure of a migration: all that an application needs in its new database besides the rows.

    plan             the findings, statements and expected objects of one migration, as data
    planning         chooses the route, and makes the plan
    building         runs the statements of one phase, also again after a crash
    sequences        lets the sink's sequences continue those of the source
    checking         reads the sink's catalogue, and reports what is missing or not in force

    inventory        selects the source's tables, and finds those that cannot be read or followed
    catalog          lists the constraints, indexes and triggers of a database
    conversions      gives values the form of the sink's columns, for the plan, the load and the comparison
    value_trial      converts the source's values as the load will, and reports what is changed or rejected
    value_changes    recognizes the values that the sink takes, but of which it drops a part
    rule_trial       tries the converted values on the sink's checks, unique indexes and special types
    row_checks       lets the source's server search for orphans, and for values that it cannot send exactly
    rehearsal        tries the statements in PostgreSQL, and rolls them back

    prepared         the route for a sink that has the application's tables
    sink_rows        finds the rows that only such a sink has
    sink_sequences   finds the sequences that only it has
    same_postgresql  the route from PostgreSQL to PostgreSQL; `pg_dump` runs that program
    pg_archive       reads the objects from its archive
    same_mysql       the route from MySQL to MySQL
    translation      the route from MySQL or SQLite to PostgreSQL
    source_tables    chooses its types
    expressions      translates its defaults, checks and other expressions

    postgresql_rights  keeps revocations, and finds the objects and default privileges that would add rights
    mysql_rights       finds the objects whose new definer has more rights

    parsing          parses CREATE TABLE of MySQL and SQLite
    emoji            finds the characters that MySQL shows as "?" in a definition
    programs         reads their views, triggers, routines and events
    quoting          writes names and texts for PostgreSQL

May import `plugins.sql`, `plugins.sql.reading`, the dialects, and `plugins.shared`.
"""

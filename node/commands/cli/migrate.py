"""`collect migrate`: its options. The other modules are imported only when it runs."""

from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from node.commands.cli.session import Flag, RepeatedOption, Yes
from node.commands.terminal.failures import UsageError


def migrate_database(
    source: Annotated[str, Parameter(help="The old database: a URL, a connection, or an SQLite file.")],
    sink: Annotated[str, Parameter(help="The new database. It is empty, or has the application's own tables.")],
    /,
    *,
    follow: Annotated[
        Flag, Parameter(help="Let the application run until the cut-over, and apply its changes.")
    ] = False,
    cut_over: Annotated[Flag, Parameter(help="The application has stopped: finish, and give the verdict.")] = False,
    exclude: Annotated[RepeatedOption, Parameter(help="A table to leave out. Repeat it, or use wildcards.")] = (),
    accept: Annotated[RepeatedOption, Parameter(help="Accept a loss that the plan names, such as view:totals.")] = (),
    advance_sequence: Annotated[
        RepeatedOption, Parameter(help="Set a sequence that only the sink has past all loaded ids. Wildcards work.")
    ] = (),
    data_timezone: Annotated[
        str | None, Parameter(help="The zone in which times gain or lose a zone, such as Europe/Berlin. Default: UTC.")
    ] = None,
    dry_run: Annotated[Flag, Parameter(help="Show the plan, and change nothing.")] = False,
    script: Annotated[Path | None, Parameter(help="With --dry-run: write the statements to this file.")] = None,
    give_up: Annotated[Flag, Parameter(help="End an unfinished migration, and remove what it has created.")] = False,
    publication: Annotated[
        str, Parameter(help="With --follow: a publication that an administrator has created.", show_default=False)
    ] = "",
    yes: Yes = False,
    output: Annotated[
        Literal["table", "json"], Parameter(name=["-o", "--output"], help="json prints the report for programs.")
    ] = "table",
) -> int:
    """Move the database of an application, with its keys, indexes and sequences, and compare every row.

    It moves PostgreSQL, MySQL, MariaDB and SQLite to PostgreSQL, and MySQL to MySQL, and needs no node. Without
    --follow, stop the application first. If a migration is interrupted, the same command continues it.

    Exit codes: 0 the rows are equal and the structure is in force, 1 not safe to switch, or the plan has open
    problems. --yes lets it replace the rows that the sink has, but accepts no loss. For example:

        collect migrate mysql://me@old/shop postgresql://me@new/shop --dry-run
        collect migrate mysql://me@old/shop postgresql://me@new/shop --follow
        collect migrate mysql://me@old/shop postgresql://me@new/shop --cut-over
    """
    actions = {"--cut-over": cut_over, "--dry-run": dry_run, "--give-up": give_up}
    given = [name for name, is_given in actions.items() if is_given]
    if len(given) > 1:
        raise UsageError(f"{' and '.join(given)} cannot be combined; leave out one of them")
    if script and not dry_run:
        raise UsageError("--script needs --dry-run")
    if publication and not (follow or cut_over or give_up):
        raise UsageError("--publication needs --follow")

    from node.commands.migrate.endpoints import MigrationArguments
    from node.commands.migrate.session import run_migration

    arguments = MigrationArguments(
        source=source, sink=sink, follow=follow, cut_over=cut_over, exclude=exclude, accept=accept, dry_run=dry_run,
        script=script, give_up=give_up, publication=publication, yes=yes, advance_sequence=advance_sequence,
        data_timezone="" if data_timezone is None else _parse_zone(data_timezone),
    )  # fmt: skip
    return run_migration(arguments, output)


def _parse_zone(name: str) -> str:
    from collect_node._plugin.time_zones import ZONE_FORMS, load_zone, normalize_zone
    from collect_node.plugin import Permanent

    zone = normalize_zone(name)
    try:
        load_zone(zone)
    except Permanent:
        raise UsageError(f"--data-timezone {name!r} is not a time zone; give {ZONE_FORMS}") from None
    return zone

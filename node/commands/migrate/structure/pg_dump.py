"""Runs pg_dump, which writes the statements for each object of a database."""

import asyncio
import contextlib
import os
import re
import shutil
import ssl
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from collect_node.plugin import Permanent
from node.commands.migrate.structure.pg_archive import DumpEntry, read_archive
from plugins.postgresql.dialect import Postgresql
from plugins.sql.url import ConnectionSettings

_FOLDERS = ("usr/lib/postgresql/*/bin", "usr/pgsql-*/bin", "opt/homebrew/opt/*/bin", "usr/local/opt/*/bin")
"""Where packages put the programs of each version, outside of PATH."""
_OPTIONS = (
    *("--format=custom", "--section=pre-data", "--section=post-data"),
    *("--no-privileges", "--no-publications", "--no-subscriptions", "--no-blobs"),
    *("--no-password", "--encoding=UTF8", "--lock-wait-timeout=60s"),
    *("--exclude-schema=_collect", "--exclude-table=*._collect_*"),
)
_SSL_MODES = {"off": "disable", "auto": "prefer", "on": "require", "verify": "verify-full"}


async def dump_objects(source: Postgresql, excluded: Sequence[str], unreadable: Sequence[str]) -> list[DumpEntry]:
    """Return the objects without their owners, privileges and tablespaces.

    `excluded`: quoted names of tables. `unreadable`: quoted names of the sequences whose values the user may not read.
    Raises Permanent (code "pg_dump") if the program is missing, is too old, or fails.
    """
    [[version, conforms]] = await source.fetch_rows(
        "SELECT current_setting('server_version_num')::int / 10000, "
        "current_setting('standard_conforming_strings')::bool"
    )
    command = [await find_pg_dump(version), *_OPTIONS, *(f"--exclude-table={name}" for name in excluded)]
    command += [f"--exclude-table-data={name}" for name in unreadable]
    with tempfile.TemporaryDirectory() as folder:
        environment = _build_environment(source.settings, Path(folder))
        environment["PGPASSWORD"] = await source.settings.fetch_password()
        if not conforms:
            environment["PGOPTIONS"] = "-c standard_conforming_strings=on"
        return list(read_archive(await _run_program(command, environment)))


async def find_pg_dump(version: int) -> str:
    """Return the path of a pg_dump that can read a server of this major version. Raises Permanent."""
    newest = 0
    for program in _list_programs():
        with contextlib.suppress(Permanent):
            match = re.search(rb"\) (\d+)", await _run_program([program, "--version"], dict(os.environ)))
            newest = max(newest, int(match[1]) if match else 0)
            if newest >= version:
                return program
    problem = f"pg_dump {newest} is too old for PostgreSQL {version}" if newest else "the program pg_dump is missing"
    packages = f"postgresql-client-{version} (Debian, Ubuntu), postgresql{version} (Red Hat) or libpq (Homebrew)"
    raise Permanent(problem, code="pg_dump", remedy=f"install the package {packages}, and put it on PATH")


def _list_programs() -> list[str]:
    on_path = (shutil.which("pg_dump", path=folder) for folder in os.get_exec_path())
    packaged = (str(path) for folder in _FOLDERS for path in sorted(Path("/").glob(f"{folder}/pg_dump")))
    return list(dict.fromkeys(filter(None, (*on_path, *packaged))))


def _build_environment(settings: ConnectionSettings, folder: Path) -> dict[str, str]:
    """Let libpq connect as we do. The password stays off the command line, where other users could read it."""
    if settings.route.tunnel:
        raise Permanent(
            "pg_dump cannot use the connection's SSH tunnel",
            code="pg_dump",
            remedy="forward a local port with `ssh -L`, and name that port in the URL",
        )

    url = settings.url
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    environment |= {
        "PGHOST": url.socket or url.host,
        "PGHOSTADDR": "" if settings.address == url.host else settings.address,
        "PGPORT": str(url.port),
        "PGUSER": url.user,
        "PGDATABASE": url.database,
        "PGSSLMODE": _SSL_MODES[settings.tls],
        "PGCONNECT_TIMEOUT": str(url.connect_timeout or 30),
    }

    files = settings.route.tls
    if settings.tls == "verify":
        environment["PGSSLROOTCERT"] = ssl.get_default_verify_paths().cafile or "system"
        if files and files.ca and url.is_chain_enough:
            # The URL asks to check only the certificate chain, and not the host name.
            environment["PGSSLMODE"] = "verify-ca"
    if files:
        for variable, text in (("PGSSLROOTCERT", files.ca), ("PGSSLCERT", files.cert), ("PGSSLKEY", files.key)):
            if text:
                path = folder / variable
                path.touch(mode=0o600)
                path.write_text(text, encoding="utf-8")
                environment[variable] = str(path)
    return {name: value for name, value in environment.items() if value}


async def _run_program(command: Sequence[str], environment: dict[str, str]) -> bytes:
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(  # noqa: S603, ASYNC220 -- the loop has no subprocesses on Windows
            command, env=environment, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe
        )
    except OSError as error:
        raise Permanent(f"cannot run {command[0]}: {error.strerror}", code="pg_dump") from None
    try:
        output, errors = await asyncio.to_thread(process.communicate)
    finally:
        process.kill()  # if the call was cancelled; the thread then reaps it
    if process.returncode:
        reason = errors.decode(errors="replace").strip().partition("\n")[0].removeprefix("pg_dump: error: ")
        raise Permanent(f"pg_dump has failed: {reason}", code="pg_dump")
    return output

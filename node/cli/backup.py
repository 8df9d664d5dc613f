"""The commands for the backup: create its key, check its status, test it, and restore it.

`collect restore` reads a backup on this host and hands its tasks to a mesh, so the private key stays here.
"""

import base64
import datetime as dt
import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

from collect_node import Client
from collect_node.schema.backup import (
    MAX_HISTORIES,
    MAX_HISTORY,
    BackupStatus,
    DrillResult,
    ImportRequest,
    ImportResult,
    SettingsBackup,
    TaskHistory,
)
from node.cli.failures import FAILED, OK, PARTLY, USAGE, Failure, clean
from node.cli.output import emit, facts
from node.cli.session import DEFAULT, Endpoint, Flag, Many, Output, call, confirm
from node.clock import wall_ms

if TYPE_CHECKING:
    from node.backup.replay import Replay
    from node.backup.stores import BackupStore

DIFFERS = "the mesh has or had another task of this name; --prefix restores it under a new name"
OVERTAKEN = (
    "some tasks started over after that time, so their sinks refuse the older state. Add `--sinks current` to let them "
    "collect everything again and replace their records, or `--sinks restored` if the sinks are as they were then"
)


def key(file: Path, /) -> None:
    """Make the keys of a backup. The private key goes into a file, and the public key is printed for node.toml.

    For example:

        collect backup key backup.key

    Args:
        file: The file for the private key. It must not exist.
    """
    from node.backup.objects import new_keys

    keys = new_keys()
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as opened:
            opened.write(f"# public key: {keys.recipient}\n{keys.identity}\n")
    except OSError as error:
        raise Failure(f"{file} cannot be created: {error.strerror}; choose another name", USAGE) from None
    print(f"# Keep {file} away from the nodes. Without it nobody can read the backup.")
    print("# Add these lines to node.toml on every node, with your folder or s3://bucket/folder:")
    print(f'[backup]\nurl = "/mnt/backup"\nrecipients = ["{keys.recipient}"]')


def status(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Show how many seconds the backup of each node is behind, and how its last drill ended.

    For example:

        collect backup status
    """
    return _print_statuses(call(endpoint, Client.get_backup_status), output)


def drill(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Have each node read some tasks from the backup, and compare them with its own. Nodes also do it every week.

    For example:

        collect backup drill
    """
    return _print_statuses(call(endpoint, Client.run_backup_drill), output)


def _print_statuses(backups: list[BackupStatus], output: Output) -> int:
    rows = [
        {
            "node": backup.node,
            "url": backup.url,
            "lag_s": backup.lag_s,
            "drill": backup.url and _describe_drill(backup.drill),
            "error": backup.error,
        }
        for backup in backups
    ]
    emit(backups, rows, output)
    return FAILED if any(backup.error or (backup.drill and backup.drill.problems) for backup in backups) else OK


def _describe_drill(drill: DrillResult | None) -> str:
    if drill is None:
        return "not proven yet"
    if drill.problems:
        return f"failed at {drill.at}: {'; '.join(drill.problems)}"
    return f"passed at {drill.at}, {drill.facts:,} facts compared"


class Found(NamedTuple):
    """A task of the backup, or the `tasks` of one bulk submit. `anew`: it must start over to replace its sink."""

    label: str
    tasks: int
    unfinished: int
    secrets: set[str]
    history: TaskHistory
    anew: bool


def restore(
    backup: str,
    /,
    *,
    identity: Path,
    at: str | None = None,
    task: Many = (),
    tenant: str | None = None,
    prefix: str = "",
    mesh: str | None = None,
    sinks: Literal["current", "restored"] | None = None,
    settings: Flag = False,
    resume: Flag = False,
    plan: Flag = False,
    yes: Flag = False,
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Bring tasks from a backup into a mesh. The command first says what it will do and what is missing, then asks.

    Tasks that the mesh already has stay as they are. For example:

        collect restore /mnt/backup --identity backup.key --settings
        collect restore s3://backups --identity backup.key --at 2h --task orders

    Args:
        backup: The folder or bucket, as `url` in [backup] of node.toml.
        identity: The file with the private key.
        at: A time such as 2026-03-01T12:00:00Z, or an age such as 2h. Default: the end of the backup.
        task: Only this task, by name, id or a pattern such as "shop-*". Repeat it for several.
        tenant: Only the tasks of this tenant.
        prefix: Put this before each name, to get copies. Leaves out tasks without a name.
        mesh: The mesh whose backup to read, if there are several.
        sinks: Needed if a task started over after --at. With "current" it collects everything again, and replaces the
            records in its sink. With "restored" it keeps its cursor, and you restore its sink to that time.
        settings: Also restore the settings, tenants and access tokens.
        resume: Let unfinished tasks continue at once. Otherwise they are paused.
        plan: Only say what would be done.
        yes: Do not ask.
    """
    call(endpoint, Client.list_secrets)  # detect a wrong URL or token before the long read
    replay = _read(backup, mesh, _identities(identity), _time(at))
    latest = _latest(replay, backup) if at and not prefix and sinks != "restored" else None
    found = list(_chosen(replay, latest, task, tenant, prefix))
    planned = call(endpoint, lambda client: _send(client, found, plan=True))
    new = [one for one, answer in zip(found, planned, strict=True) if answer.result == "imported"]
    _tell(replay, found, planned, endpoint, resume=resume, settings=settings)
    wrong = _problems(replay.problems + _refusals(found, planned))
    if not found and not settings:
        raise Failure("the backup has no such tasks at that time; for a deleted task, give an earlier --at")
    if sinks is None and not plan and any(one.anew for one in new):
        raise Failure(OVERTAKEN, USAGE)
    if not plan and (new or settings):
        if not yes:
            confirm("restore?")
        if settings:
            _restore_settings(replay, endpoint)
        done = call(endpoint, lambda client: _send(client, new, resume=resume))
        wrong |= _problems(_refusals(new, done))
        counts = _counts(new, done)
        print(f"tasks restored: {counts['imported'] + counts['exists']:,}")
    return PARTLY if wrong else OK


def _identities(file: Path) -> list[str]:
    from node.backup.objects import identities_in

    try:
        return identities_in(file.read_text(encoding="utf-8", errors="replace"))
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", error)
        raise Failure(f"--identity {file}: {why}; name the file that `collect backup key` wrote", USAGE) from None


def _time(text: str | None) -> int:
    """Unix milliseconds. Without a time, a day ahead: the clocks of nodes may be fast."""
    from node.spec.units import duration

    if text is None:
        return wall_ms() + 86_400_000
    try:
        if "-" not in text:
            return max(0, wall_ms() - int(duration(text) * 1000))
        if (time := dt.datetime.fromisoformat(text)).tzinfo is not None and 1970 < time.year < 9999:
            return round(time.timestamp() * 1000)
    except ValueError:
        pass
    raise Failure(f"--at {text}: give a time with its zone, such as 2026-03-01T12:00:00Z, or an age such as 2h", USAGE)


def _read(url: str, mesh: str | None, identities: list[str], at_ms: int) -> "Replay":
    from node.backup.replay import Replay
    from node.backup.stores import BackupStore

    try:
        store = BackupStore(url)
        replay = Replay(store, identities, at_ms)
        replay.read_mesh(_mesh(store, url, mesh))
    except OSError as error:
        raise Failure(f"{url} cannot be read: {error.strerror or error}") from None
    if not replay.last and replay.problems:
        raise Failure(f"no object can be read; check --identity. {clean(replay.problems[0])}")
    if not replay.last:
        raise Failure(f"the backup in {url} begins after that time; give a later --at")
    return replay


def _latest(replay: "Replay", url: str) -> "Replay":
    try:
        return replay.until(_time(None))
    except OSError as error:
        raise Failure(f"{url} cannot be read: {error.strerror or error}") from None


def _mesh(store: "BackupStore", url: str, wanted: str | None) -> str:
    from node.backup.replay import days_of

    meshes = {mesh: days for mesh in store.folders("") if mesh.isalnum() and (days := days_of(store, mesh))}
    if wanted in meshes or (wanted is None and len(meshes) == 1):
        return wanted or min(meshes)
    if not meshes:
        raise Failure(f"{url} has no backup; give the `url` from [backup] in node.toml", USAGE)
    lines = [f"{url} has the backups of these meshes; choose one:"]
    for mesh, days in meshes.items():
        time = min(store.folders(f"{mesh}/{days[0]}"), default="000000")
        lines.append(clean(f"  --mesh {mesh}  from {days[0]}T{time[:2]}:{time[2:4]}:{time[4:6]}Z to {days[-1]}"))
    raise Failure("\n".join(lines), USAGE)


def _chosen(
    replay: "Replay", latest: "Replay | None", patterns: Sequence[str], tenant: str | None, prefix: str
) -> Iterator[Found]:
    from node.backup.replay import begin_anew, overtaken, renamed
    from sharding.ids import parse
    from state.storage.archive import packed

    # A batch is restored as a whole, and goes by the id of its first task.
    patterns = [str(task._replace(place=0)) if (task := parse(one)) else one for one in patterns]
    for original in replay.histories():
        name = original.entry.name or ""
        names = (str(original.id), name, name.partition(".")[0])
        matches = not patterns or any(fnmatchcase(one, pattern) for one in names for pattern in patterns)
        if not matches or tenant not in (None, original.entry.tenant) or (prefix and not name):
            continue
        try:
            history = renamed(original, prefix + name) if prefix else original
        except ValueError:
            raise Failure(
                f"--prefix {prefix}: {prefix}{name} is not a valid name for a task; try old-", USAGE
            ) from None
        if behind := overtaken(history, latest) if latest else {}:
            begin_anew(history, behind)
        label, unfinished = history.entry.name or str(history.id), history.unfinished()
        if len(data := packed(list(history.ledger.facts()))) > MAX_HISTORY:
            replay.problems.append(f"task {label}: its history has more than {MAX_HISTORY >> 20} MiB")
            continue
        secrets = {secret for work in unfinished for secret in work.needs.secrets}
        yield Found(
            label,
            history.count(),
            len(unfinished),
            secrets,
            TaskHistory.from_bytes(str(history.id), data),
            bool(behind),
        )


async def _send(
    client: Client, found: Sequence[Found], *, plan: bool = False, resume: bool = False
) -> list[ImportResult]:
    from state.envelope import chunk_by_size

    answers, room = [], 256 << 10
    for some in chunk_by_size(found, lambda one: len(one.history.facts) + 2 * room // MAX_HISTORIES, room):
        answers += await client.import_tasks(ImportRequest([one.history for one in some], plan=plan, resume=resume))
    return answers


def _restore_settings(replay: "Replay", endpoint: Endpoint) -> None:
    async def send_records(client: Client) -> None:
        for kind, (_, records) in replay.shared.items():
            for changed in await client.restore_settings(SettingsBackup({kind: base64.b64encode(records).decode()})):
                print(f"{changed} restored")

    call(endpoint, send_records)


def _tell(
    replay: "Replay",
    found: list[Found],
    planned: list[ImportResult],
    endpoint: Endpoint,
    *,
    resume: bool,
    settings: bool,
) -> None:
    from node.core.task_view import instant

    new = [one for one, answer in zip(found, planned, strict=True) if answer.result == "imported"]
    counts, unfinished = _counts(found, planned), sum(one.unfinished for one in new)
    there = {secret.name for secret in call(endpoint, Client.list_secrets)}
    secrets = ", ".join(sorted({name for one in new for name in one.secrets} - there))
    then = "they continue at once" if resume else "they wait for `collect resume`"
    ends = {f"node {node}": instant(min(last.until_ms, replay.at_ms)) for node, last in sorted(replay.last.items())}
    lines = {
        "tasks to restore": counts["imported"],
        "such as": ", ".join(one.label for one in new[:5]) or None,
        "unfinished": f"{unfinished:,}; {then}" if unfinished else None,
        "started over later": ", ".join(one.label for one in new if one.anew) or None,
        "in the mesh already": counts["exists"] or None,
        "missing secrets": f"{secrets}; store them with `collect secrets set`" if secrets else None,
        "settings and tokens": "to restore" if settings else "left out; --settings restores them",
    }
    print(facts({clean(node): f"read until {end}" for node, end in ends.items()} | lines), flush=True)


def _counts(found: list[Found], answers: list[ImportResult]) -> Counter[str]:
    counts = Counter[str]()
    for one, answer in zip(found, answers, strict=True):
        counts[answer.result] += one.tasks
    return counts


def _refusals(found: list[Found], answers: list[ImportResult]) -> list[str]:
    pairs = zip(found, answers, strict=True)
    return [
        f"task {one.label}: {answer.reason or DIFFERS}"
        for one, answer in pairs
        if answer.result in ("differs", "refused")
    ]


def _problems(problems: list[str]) -> bool:
    for problem in problems:
        print(f"warning: {clean(problem)}", file=sys.stderr)
    return bool(problems)

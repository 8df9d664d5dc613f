"""The commands for the backup: create its key, check its status, test it, and restore it.

`collect backup restore` reads a backup on this host and hands its tasks to a mesh, so the private key stays here.
"""

import base64
import datetime as dt
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from collect_node import AsyncClient
from collect_node.grouping import sum_pairs
from collect_node.platform.files import open_descriptor
from collect_node.plurals import format_count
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
from node.base.clock import read_wall_ms
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, RepeatedOption, call_mesh
from node.commands.terminal.failures import FAILED, OK, PARTLY, CommandError, UsageError, sanitize_text
from node.commands.terminal.inputs import ask_confirmation
from node.commands.terminal.output import format_pairs, print_items, print_warnings

if TYPE_CHECKING:
    from node.features.backup.replay import BackupReplay
    from node.features.backup.stores import BackupStore

NAME_TAKEN_MESSAGE = "the mesh has or had another task of this name; --prefix restores it under a new name"
OVERTAKEN_MESSAGE = (
    "some tasks started over after that time, so their sinks refuse the older state. Add `--sinks current` to let them "
    "collect everything again and replace their rows, or `--sinks restored` if the sinks are as they were then"
)


def create_keys(file: Path, /) -> None:
    """Make the keys of a backup. The private key goes into a file, and the public key is printed for node.toml.

    For example:

        collect backup key backup.key

    Args:
        file: The file for the private key. It must not exist.
    """
    from node.features.backup.objects import generate_keys

    keys = generate_keys()
    try:
        with os.fdopen(open_descriptor(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "w") as opened:
            opened.write(f"# public key: {keys.recipient}\n{keys.identity}\n")
    except OSError as error:
        raise UsageError(f"{file} cannot be created: {error.strerror}; choose another name") from None
    print(f"# Keep {file} away from the nodes. Without it nobody can read the backup.")
    print("# Add these lines to node.toml on every node, with your folder or s3://bucket/folder:")
    print(f'[backup]\nurl = "/mnt/backup"\nrecipients = ["{keys.recipient}"]')


def show_status(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> int:
    """Show how many seconds the backup of each node is behind, and how its last drill ended.

    For example:

        collect backup status
    """
    return _print_backup_statuses(call_mesh(endpoint, AsyncClient.get_backup_status), output)


def run_drill(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> int:
    """Have each node read some tasks from the backup, and compare them with its own. Nodes also do it every week.

    For example:

        collect backup drill
    """
    return _print_backup_statuses(call_mesh(endpoint, AsyncClient.run_backup_drill), output)


def _print_backup_statuses(backups: list[BackupStatus], output: Output) -> int:
    print_items(backups, _build_status_row, output)
    has_error = any(backup.error for backup in backups)
    has_failed_drill = any(backup.drill and backup.drill.problems for backup in backups)
    return FAILED if has_error or has_failed_drill else OK


def _build_status_row(backup: BackupStatus) -> dict[str, Any]:
    drill = backup.url and _describe_drill(backup.drill)
    return {"node": backup.node, "url": backup.url, "lag_s": backup.lag_s, "drill": drill, "error": backup.error}


def _describe_drill(drill: DrillResult | None) -> str:
    if drill is None:
        return "not proven yet"
    if drill.problems:
        return f"failed at {drill.at}: {'; '.join(drill.problems)}"
    return f"passed at {drill.at}, {format_count(drill.facts, 'fact')} compared"


class RestoreCandidate(NamedTuple):
    """A task of the backup, or the `tasks` of one bulk submit. `starts_over`: it must replace what its sink holds.

    `waits_since_ms`: when it was submitted, if it has yet to run after a batch; otherwise 0.
    """

    label: str
    tasks: int
    unfinished: int
    secrets: set[str]
    history: TaskHistory
    starts_over: bool
    waits_since_ms: int


def restore_backup(
    backup: str,
    /,
    *,
    identity: Path,
    at: str | None = None,
    task: RepeatedOption = (),
    tenant: str | None = None,
    prefix: str = "",
    mesh: str | None = None,
    sinks: Literal["current", "restored"] | None = None,
    settings: Flag = False,
    resume: Flag = False,
    plan: Flag = False,
    yes: Flag = False,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Bring tasks from a backup into a mesh. The command first says what it will do and what is missing, then asks.

    Tasks that the mesh already has stay as they are. For example:

        collect backup restore /mnt/backup --identity backup.key --at 2h --settings
        collect backup restore s3://backups --identity backup.key --task orders

    Args:
        backup: The folder or bucket, as `url` in [backup] of node.toml.
        identity: The file with the private key.
        at: A time such as 2026-03-01T12:00:00Z, or an age such as 2h. Default: the end of the backup.
        task: Only this task, by name, id or a pattern such as "shop-*". Repeat it for several.
        tenant: Only the tasks of this tenant.
        prefix: Put this before each name, to get copies. Leaves out tasks without a name.
        mesh: The mesh whose backup to read, if there are several.
        sinks: Needed if a task started over after --at. With "current" it collects everything again, and replaces the
            rows in its sink. With "restored" it keeps its cursor, and you restore its sink to that time.
        settings: Also restore the settings, tenants and access tokens.
        resume: Let unfinished tasks continue at once. Otherwise they are paused.
        plan: Only say what would be done.
        yes: Do not ask.
    """
    call_mesh(endpoint, AsyncClient.list_secrets)  # detect a wrong URL or token before the long read
    checks_resets = not prefix and sinks != "restored"
    try:
        replay = _read_backup(backup, mesh, _read_identities(identity), _parse_restore_time(at))
        # The end of the backup shows which tasks have started over after --at, and which tokens were revoked.
        latest = replay.replay_until(_parse_restore_time(None)) if at and (checks_resets or settings) else None
    except OSError as error:
        raise CommandError(f"{backup} cannot be read: {error.strerror or error}") from None
    if settings and latest:
        _keep_revocations(replay, latest)

    candidates = list(_select_tasks_to_restore(replay, latest if checks_resets else None, task, tenant, prefix))
    # A task after a batch comes last, or else it would find only a part of that batch, and start early.
    candidates.sort(key=lambda candidate: candidate.waits_since_ms)
    planned = call_mesh(endpoint, lambda client: _import_restored_tasks(client, candidates, plan=True))
    new = [candidate for candidate, answer in zip(candidates, planned, strict=True) if answer.result == "imported"]
    _print_restore_plan(
        replay, new, _count_tasks_by_result(candidates, planned), endpoint, resume=resume, settings=settings
    )
    problems = replay.problems + _list_import_refusals(candidates, planned)
    print_warnings(problems)
    if not candidates and not settings:
        raise CommandError("the backup has no such tasks at that time; for a deleted task, give an earlier --at")

    if not plan and (new or settings):
        _confirm_restore(new, has_sinks_option=sinks is not None, yes=yes)
        problems += _carry_out_restore(replay, new, endpoint, resume=resume, settings=settings)
    return PARTLY if problems else OK


def _confirm_restore(new: list[RestoreCandidate], *, has_sinks_option: bool, yes: bool) -> None:
    """Ask the user. Raises UsageError if a task has started over since, and --sinks does not say what to do."""
    if not has_sinks_option and any(candidate.starts_over for candidate in new):
        raise UsageError(OVERTAKEN_MESSAGE)
    if not yes:
        ask_confirmation("restore?")


def _carry_out_restore(
    replay: "BackupReplay", new: list[RestoreCandidate], endpoint: Endpoint, *, resume: bool, settings: bool
) -> list[str]:
    """Hand the settings and the tasks to the mesh, and print the outcome. Returns the refusals."""
    if settings:
        call_mesh(endpoint, lambda client: _restore_settings(client, replay))
    done = call_mesh(endpoint, lambda client: _import_restored_tasks(client, new, resume=resume))

    refusals = _list_import_refusals(new, done)
    print_warnings(refusals)
    counts = _count_tasks_by_result(new, done)
    print(f"tasks restored: {counts['imported'] + counts['exists']:,}")
    return refusals


def _read_identities(file: Path) -> list[str]:
    from node.features.backup.objects import parse_identities

    try:
        return parse_identities(file.read_text(encoding="utf-8", errors="replace"))
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", error)
        raise UsageError(f"--identity {file}: {why}; name the file that `collect backup key` wrote") from None


def _parse_restore_time(text: str | None) -> int:
    """Return Unix milliseconds. The default is a day ahead, because the clocks of nodes may be fast."""
    from node.spec.units import parse_duration

    if text is None:
        return read_wall_ms() + 86_400_000
    try:
        if "-" not in text:
            return max(0, read_wall_ms() - int(parse_duration(text) * 1000))
        time = dt.datetime.fromisoformat(text)
        if time.tzinfo is not None and 1970 < time.year < 9999:
            return round(time.timestamp() * 1000)
    except ValueError:
        pass
    raise UsageError(f"--at {text}: give a time with its zone, such as 2026-03-01T12:00:00Z, or an age such as 2h")


def _read_backup(url: str, mesh: str | None, identities: list[str], at_ms: int) -> "BackupReplay":
    from node.features.backup.objects import OUTDATED
    from node.features.backup.replay import BackupReplay
    from node.features.backup.stores import BackupStore

    store = BackupStore(url)
    replay = BackupReplay(store, identities, at_ms)
    replay.read_mesh(_choose_mesh(store, url, mesh))
    if not replay.last and replay.problems:
        hint = "" if replay.problems[0].endswith(OUTDATED) else "; check --identity"
        raise CommandError(f"no object can be read{hint}. {sanitize_text(replay.problems[0])}")
    if not replay.last:
        raise CommandError(f"the backup in {url} begins after that time; give a later --at")
    return replay


def _choose_mesh(store: "BackupStore", url: str, wanted: str | None) -> str:
    from node.features.backup.replay import list_backup_days

    meshes = {
        mesh: days for mesh in store.list_folders("") if mesh.isalnum() and (days := list_backup_days(store, mesh))
    }
    if wanted in meshes or (wanted is None and len(meshes) == 1):
        return wanted or min(meshes)
    if not meshes:
        raise UsageError(f"{url} has no backup; give the `url` from [backup] in node.toml")

    lines = [f"{url} has the backups of these meshes; choose one:"]
    for mesh, days in meshes.items():
        time = min(store.list_folders(f"{mesh}/{days[0]}"), default="000000")
        lines.append(
            sanitize_text(f"  --mesh {mesh}  from {days[0]}T{time[:2]}:{time[2:4]}:{time[4:6]}Z to {days[-1]}")
        )
    raise UsageError("\n".join(lines))


def _keep_revocations(replay: "BackupReplay", latest: "BackupReplay") -> None:
    """Bring the access tokens and sites of `replay` to their latest state. Those that were added later stay out."""
    from node.features.sites.main.records import SiteRecords
    from node.security.access_tokens import AccessTokens

    for kind in (AccessTokens, SiteRecords):
        replay.update_records(kind, latest)
    if not latest.last or set(latest.problems) - set(replay.problems):
        replay.problems.append(
            "the end of the backup is incomplete, so access tokens and sites that were revoked after --at may be valid "
            "again; check `collect access list` and `collect sites` after the restore, and revoke them"
        )


def _select_tasks_to_restore(
    replay: "BackupReplay", latest: "BackupReplay | None", patterns: Sequence[str], tenant: str | None, prefix: str
) -> Iterator[RestoreCandidate]:
    """Yield the tasks of the backup that the options choose, ready to be imported.

    With `latest`, a task that has started over since is changed so that it replaces the rows in its sink.
    """
    from node.features.backup.replay import advance_generations, find_overtaken_tasks, rename_history
    from sharding.ids import parse_task_id
    from state.storage.archive import compress_facts

    # A submission is restored as a whole, and goes by the id of its first task.
    patterns = [str(task._replace(task_index=0)) if (task := parse_task_id(text)) else text for text in patterns]
    for original in replay.iter_histories():
        name = original.submission.name or ""
        names = (str(original.id), name, name.partition(".")[0])  # a task with `sinks` is stored as NAME.SINK
        matches = not patterns or any(fnmatchcase(text, pattern) for text in names for pattern in patterns)
        if not matches or tenant not in (None, original.submission.tenant) or (prefix and not name):
            continue

        try:
            history = rename_history(original, prefix + name) if prefix else original
        except ValueError:
            raise UsageError(f"--prefix {prefix}: {prefix}{name} is not a valid name for a task; try old-") from None
        behind = find_overtaken_tasks(history, latest) if latest else {}
        if behind:
            advance_generations(history, behind)

        label = history.submission.name or str(history.id)
        unfinished = history.list_unfinished_tasks()
        data = compress_facts(list(history.ledger.iter_facts()))
        if len(data) > MAX_HISTORY:
            replay.problems.append(f"task {label}: its history has more than {MAX_HISTORY >> 20} MiB")
            continue
        secrets = {secret for task_state in unfinished for secret in task_state.needs.secrets}
        encoded = TaskHistory.from_bytes(str(history.id), data)
        awaits_batch = any(task_state.effective.spec.after_batch for task_state in unfinished)
        waits_since_ms = history.submission.created_ms if awaits_batch else 0
        yield RestoreCandidate(
            label, history.count_tasks(), len(unfinished), secrets, encoded, bool(behind), waits_since_ms
        )


async def _import_restored_tasks(
    client: AsyncClient, candidates: Sequence[RestoreCandidate], *, plan: bool = False, resume: bool = False
) -> list[ImportResult]:
    from state.envelope import chunk_by_size

    max_bytes = 256 << 10

    def measure_candidate(candidate: RestoreCandidate) -> int:
        if candidate.waits_since_ms:  # it gets a request of its own, because a request imports in any order
            return max_bytes
        return len(candidate.history.facts) + 2 * max_bytes // MAX_HISTORIES

    answers = []
    for chunk in chunk_by_size(candidates, measure_candidate, max_bytes):
        answers += await client.import_tasks(
            ImportRequest([candidate.history for candidate in chunk], plan=plan, resume=resume)
        )
    return answers


async def _restore_settings(client: AsyncClient, replay: "BackupReplay") -> None:
    for kind, (_, records) in replay.shared.items():
        for changed in await client.restore_settings(SettingsBackup({kind: base64.b64encode(records).decode()})):
            print(f"{changed} restored")


def _print_restore_plan(
    replay: "BackupReplay",
    new: list[RestoreCandidate],
    counts: Counter[str],
    endpoint: Endpoint,
    *,
    resume: bool,
    settings: bool,
) -> None:
    from node.core.task_view import format_timestamp

    secrets, connections = _name_missing_credentials(new, endpoint)
    unfinished = sum(candidate.unfinished for candidate in new)
    next_step = "they continue at once" if resume else "they wait for `collect task resume`"
    examples = ", ".join(candidate.label for candidate in new[:5])
    overtaken = ", ".join(candidate.label for candidate in new if candidate.starts_over)

    lines: dict[str, Any] = {}
    for node, last in sorted(replay.last.items()):
        lines[sanitize_text(f"node {node}")] = f"read until {format_timestamp(min(last.until_ms, replay.at_ms))}"
    lines |= {
        "tasks to restore": counts["imported"],
        "such as": examples or None,
        "unfinished": f"{unfinished:,}; {next_step}" if unfinished else None,
        "started over later": overtaken or None,
        "in the mesh already": counts["exists"] or None,
        "missing secrets": f"{secrets}; store them with `collect secrets set`" if secrets else None,
        "missing connections": f"{connections}; add them with `collect connections add`" if connections else None,
        "settings and tokens": "to restore" if settings else "left out; --settings restores them",
    }
    print(format_pairs(lines), flush=True)


def _name_missing_credentials(new: list[RestoreCandidate], endpoint: Endpoint) -> tuple[str, str]:
    """Name the secrets, and the connections, that the tasks need and the mesh lacks."""
    existing = {secret.name for secret in call_mesh(endpoint, AsyncClient.list_secrets)}
    existing |= {f"{info.name}@{info.tenant}" for info in call_mesh(endpoint, AsyncClient.list_connections)}
    missing = sorted({name for candidate in new for name in candidate.secrets} - existing)

    secrets = [name for name in missing if "@" not in name]
    connections = [name for name in missing if "@" in name]
    return ", ".join(secrets), ", ".join(connections)


def _count_tasks_by_result(candidates: list[RestoreCandidate], answers: list[ImportResult]) -> Counter[str]:
    return sum_pairs((answer.result, candidate.tasks) for candidate, answer in zip(candidates, answers, strict=True))


def _list_import_refusals(candidates: list[RestoreCandidate], answers: list[ImportResult]) -> list[str]:
    return [
        f"task {candidate.label}: {answer.reason or NAME_TAKEN_MESSAGE}"
        for candidate, answer in zip(candidates, answers, strict=True)
        if answer.result in ("differs", "refused")
    ]

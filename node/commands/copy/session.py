"""One call of `collect copy`: reads its input, asks its questions, handles signals, and chooses the exit code."""

import asyncio
import contextlib
import dataclasses
import errno
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path

from msgspec.structs import replace

from collect_node._plugin.errors import NOT_ADMITTED
from collect_node._plugin.remedies import use_wording
from collect_node._plugin.system import CHANGE_EVENTS_CODE, CHANGE_EVENTS_OPTION
from collect_node.client.task_files import FORMATS
from collect_node.platform.files import lock_file, open_descriptor
from collect_node.platform.loops import handle_signal, list_stop_signals, run_loop
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.copy import CopiedTable, CopyFailure, CopyResult
from collect_node.schema.losses import Loss, describe_losses
from node.base.data_directory import CannotStart, OutdatedDirectory
from node.base.logs import keep_only_critical_logs, report_loop_error
from node.base.problems import Refused
from node.base.tuning import tune_arrow
from node.commands.copy import files
from node.commands.copy.arguments import (
    CopyArguments,
    DraftTask,
    apply_setting,
    asks_for_merge,
    build_task,
    resolve_address,
    split_by_table,
)
from node.commands.copy.job import CopyJob, CopyOptions, list_sinks, lock_job, prepare_jobs
from node.commands.copy.logins import add_logins, ask_for_password
from node.commands.copy.messages import (
    ARGUMENT_WORDING,
    COMMAND_WORDING,
    HAS_FULL_COPY,
    PYTHON_WORDING,
    STREAM_WORDING,
    CopyFailed,
    format_message,
)
from node.commands.copy.samples import apply_limit
from node.commands.copy.workers import start_workers
from node.commands.logins.passwords import MAX_PROMPTS
from node.commands.terminal.failures import INTERRUPTED, OK, PARTLY, CommandError, UsageError
from node.commands.terminal.inputs import confirm_losses
from node.spec.addresses import STANDARD_STREAM, get_scheme, split_suffix
from node.spec.stream_patterns import is_stream_pattern
from plugins.caller import CALLER, PRINTER
from plugins.caller.registry import build_registry
from plugins.catalog.registry import Registry
from plugins.files.outputs import NO_PARTS
from plugins.shared.tables.definitions import abbreviate_names
from state.storage.log import LogDamaged, UnreadableStorage


def run_copies(
    arguments: CopyArguments,
    result: CopyResult,
    *,
    yes: bool,
    full_refresh: bool,
    streams: Sequence[str],
    targets: Sequence[str],
    reload: bool,
    accept_new: bool = False,
    quiet: bool = False,
) -> int:
    """Copy, fill in the result, and return the exit code. Raises BrokenPipeError if standard output is closed."""
    tune_arrow()  # a plugin may import pyarrow before the workers are forked
    # For a pattern without a schema, as in `--table 'order*'`, the summary names the matches in other schemas.
    names_schema = arguments.schema or any("." in name for name in arguments.tables)
    options = CopyOptions(
        # With `--yes` the losses are still printed. With `--quiet` too, they need not even be counted.
        confirm=None if yes and quiet else partial(_confirm_losses, yes=yes),
        yes=yes,
        full_refresh=full_refresh,
        streams=streams,
        targets=tuple(dict.fromkeys(targets)),
        accept_new=accept_new,
        reload=reload,
        shows_progress=sys.stderr.isatty() and not quiet,
        is_quiet=quiet,
        bare_patterns=() if names_schema else tuple(filter(is_stream_pattern, arguments.tables)),
    )

    code = OK
    try:
        with (
            keep_only_critical_logs(),
            use_wording(ARGUMENT_WORDING if arguments.sink else COMMAND_WORDING),
            use_wording(PYTHON_WORDING if arguments.channel else {}),
            _translate_errors(),
            _create_scratch_folder() as scratch,
        ):
            # `collect copy SOURCE SINK`, or else `collect copy task.toml`.
            if arguments.sink:
                _copy_tables(arguments, options, scratch, result)
            else:
                _copy_task_file(arguments, options, scratch, result)
    except CommandError as error:
        message = "\n".join(map(format_message, str(error).split("\n")))
        code = error.code
        reason, fault = (error.reason, error.fault) if isinstance(error, CopyFailed) else ("usage", None)
        if fault:  # the node inside this command is no host that the user knows
            fault = replace(fault, host="")
        result.error = CopyFailure(code=reason, message=message, fault=fault)

    _complete_result(result)
    # The call has got as far as its tables, but one of them or a later step has failed, or rows were rejected.
    if code != INTERRUPTED and result.tables and (result.error or result.dead_letters):
        code = PARTLY
    result.state = {OK: "succeeded", PARTLY: "partial"}.get(code, "failed")  # type: ignore[assignment]  # they are literals
    return code


def _complete_result(result: CopyResult) -> None:
    """Derive the error and the destination of the whole call from its tables, and word its warnings."""
    failed = [table.name for table in result.tables if table.error]
    if failed and result.error is None:
        result.error = CopyFailure(code="tables", message=f"not copied: {', '.join(failed)}")

    result.warnings = list(dict.fromkeys(map(format_message, result.warnings)))

    # A single destination is named exactly, as in "table orders of ADDRESS". For several, the address of the sink
    # stays. A task file has no such address, so its destinations are listed.
    if len({table.destination for table in result.tables}) <= 1 or not result.destination:
        written = [table for table in result.tables if not table.error] or result.tables
        result.destination = abbreviate_names(list(dict.fromkeys(table.destination for table in written)))


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        with explain_state_errors():
            yield
    except (KeyboardInterrupt, asyncio.CancelledError):
        raise CopyFailed("interrupted; the same command continues the copy", "interrupted", INTERRUPTED) from None


@contextlib.contextmanager
def explain_state_errors() -> Iterator[None]:
    """Turn the errors of a private node and of its folder into CopyFailed."""
    try:
        yield
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # the interpreter flushes it when it exits
        raise
    except OutdatedDirectory as error:
        raise CopyFailed(
            f"the state of this copy was written by collect-node {error.version}, and this version cannot read it. "
            f"Nothing was changed: continue with {error.version}, or delete {error.folder} to start the copy over",
            "state",
        ) from None
    except (OSError, Refused, CannotStart, LogDamaged, UnreadableStorage) as error:
        is_full = isinstance(error, OSError) and error.errno == errno.ENOSPC
        is_full |= isinstance(error, Refused) and error.problem.status == HTTPStatus.INSUFFICIENT_STORAGE
        remedy = f"the state of copies is in {files.locate_state_folder()}, which XDG_STATE_HOME changes"
        raise CopyFailed(f"{error}; {remedy}", "disk-full" if is_full else "state") from None


@contextlib.contextmanager
def _create_scratch_folder() -> Iterator[Path]:
    """Make a private folder for this process. Remove those of processes that were killed."""
    parent = files.locate_state_folder()
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    for folder in parent.glob("scratch-*"):
        with contextlib.suppress(OSError):
            with os.fdopen(open_descriptor(folder / "lock", os.O_RDONLY)) as file:
                lock_file(file.fileno(), waits=False)
            shutil.rmtree(folder)

    with (
        tempfile.TemporaryDirectory(prefix="scratch-", dir=parent) as name,
        os.fdopen(open_descriptor(Path(name, "new"), os.O_WRONLY | os.O_CREAT), "w") as lock,
    ):
        lock_file(lock.fileno())
        Path(name, "new").rename(Path(name, "lock"))
        yield Path(name)


def _confirm_losses(losses: Sequence[Loss], lacks_mode: bool, *, yes: bool) -> None:  # noqa: FBT001 -- a callback
    """Ask the user to accept these losses, or with `yes` print them. Raises CopyFailed without consent.

    A script that lacks only a write mode is not told of --yes, which would also answer all later questions.
    """
    shown = [replace(loss, tables=tuple(map(files.shorten_paths, loss.tables))) for loss in losses]
    try:
        confirm_losses(shown, yes=yes)
    except CommandError as error:
        text = describe_losses(shown) if lacks_mode and isinstance(error, UsageError) else str(error)
        raise CopyFailed(text.replace("\n", " ") if len(shown) == 1 else text, "unconfirmed", error.code) from None


def _copy_tables(arguments: CopyArguments, options: CopyOptions, scratch: Path, result: CopyResult) -> None:
    """Copy from one address to another. Each table in a folder of files is a copy of its own."""
    connections = resolve_addresses(arguments)
    if not (tables := split_by_table(arguments)):
        _copy_addresses(arguments, connections, options, scratch, result)

    for name, table in tables.items():
        connections["source"] = resolve_address("source", table.source)
        if table.sink != arguments.sink:
            connections["sink"] = resolve_address("sink", table.sink)

        known = len(result.tables)
        try:
            _copy_addresses(table, connections, options, scratch, result)
        except CopyFailed as error:
            affects_all_tables = error.reason in (
                "credentials",
                NOT_ADMITTED,
                "unconfirmed",
                "unreachable",
                "disk-full",
            )
            if len(tables) == 1 or affects_all_tables:
                raise
            if error.reason == NO_PARTS:
                result.warnings.append(f"{name} was left out, because it has no rows and no columns")
            else:
                result.tables.append(CopiedTable(name=name, destination="", error=format_message(str(error))))
        for copied in result.tables[known:]:
            copied.name = name


def _copy_addresses(
    arguments: CopyArguments,
    connections: dict[str, ConnectionSpec],
    options: CopyOptions,
    scratch: Path,
    result: CopyResult,
) -> None:
    """Run one copy. Ask for a password if a server refuses the login, and put it into `connections`."""
    # The plugins for a calling Python program (`channel`) and for printing a queue have no entry points.
    needs_own_plugins = arguments.channel or arguments.sink == STANDARD_STREAM
    registry = build_registry() if needs_own_plugins else Registry.from_entry_points()
    piped = None
    # A pipe can be read only once, so it is saved to a file first. Unless `arguments` or a suffix gives the format, as
    # with a named pipe rows.csv, it is guessed from the content.
    if _is_pipe(arguments.source):
        suffix = "".join(split_suffix(arguments.source))
        piped = scratch / f"input{suffix}"
        guessed = files.spool_input(arguments.source, piped)
        arguments = dataclasses.replace(arguments, source_format=arguments.source_format or ("" if suffix else guessed))
    result.destination = connections["sink"].url.partition("?")[0]

    def prepare(*, has_events: bool) -> list[CopyJob]:
        draft = build_task(arguments, connections, registry, has_events=has_events)
        return prepare_jobs(draft, registry, scratch, piped=piped, channel=arguments.channel)

    for prompts in range(MAX_PROMPTS + 1):
        try:
            if asks_for_merge(arguments, connections):
                from node.commands.copy.merging import turn_tables_into_targets  # it imports the node

                arguments, tables = turn_tables_into_targets(arguments, connections["source"], registry)
                options = dataclasses.replace(options, merged_tables=tables)
            return _run_jobs_for_source(prepare, registry, options, result, is_endless=arguments.follow)
        except CopyFailed as error:
            role = (error.fault and error.fault.side) or "source"
            connections[role] = ask_for_password(error, connections[role], prompts)  # raises any other error
    return None


def _run_jobs_for_source(
    prepare: Callable[..., list[CopyJob]],
    registry: Registry,
    options: CopyOptions,
    result: CopyResult,
    *,
    is_endless: bool,
) -> None:
    """Run the jobs of `prepare`; or those of a mirror if the source has change events, as in `change_events`."""
    jobs = prepare(has_events=False)
    if not jobs[0].task.spec.source.get(CHANGE_EVENTS_OPTION):
        return _run_jobs(jobs, registry, options, result, is_endless=is_endless)

    try:
        mirror = prepare(has_events=True)
    except UsageError:  # as with several topics
        mirror = []
    has_mirrored_before = mirror and (mirror[0].folder / "node").exists()
    if not has_mirrored_before:
        try:
            return _run_jobs(jobs, registry, options, result, is_endless=is_endless)
        except CopyFailed as error:
            if error.reason != CHANGE_EVENTS_CODE:
                raise

    result.tables = []
    return _run_jobs(prepare(has_events=True), registry, options, result)


def resolve_addresses(arguments: CopyArguments) -> dict[str, ConnectionSpec]:
    return {"source": resolve_address("source", arguments.source), "sink": resolve_address("sink", arguments.sink)}


def _is_pipe(address: str) -> bool:
    if address == STANDARD_STREAM:
        return True
    return not get_scheme(address) and (address == "/dev/stdin" or Path(address).is_fifo())


def _copy_task_file(arguments: CopyArguments, options: CopyOptions, scratch: Path, result: CopyResult) -> None:
    """Run each job of the task file that `arguments.source` names. Raises CopyFailed with all their errors."""
    name = arguments.source
    # The only argument is an address or a data file, so the user has forgotten the sink.
    if get_scheme(name) or (name != STANDARD_STREAM and Path(name).suffix.lower() not in FORMATS):
        raise UsageError("name a sink after the source, as in: collect copy sales.csv sales.parquet")
    if options_given := arguments.list_task_options():
        remedy = "to change one of its keys, use --set KEY=VALUE"
        if arguments.follow:
            remedy = "a source of changes keeps running with --set source.idle_timeout=never"
        raise UsageError(f"{name} says what to copy, so leave out {', '.join(options_given)}; {remedy}")

    from node.commands.terminal.spec_files import read_specs  # a copy between two addresses starts faster without it

    # Check all tasks of the file before the first one runs. A task with `sinks` has one job for each of them.
    jobs = []
    for label, table in read_specs(name):
        for setting in arguments.settings:
            apply_setting(table, setting)
        apply_limit(table, arguments.limit)
        draft = DraftTask(table=table, file=label, due=arguments.due)
        is_printed = any(sink.get("path") == STANDARD_STREAM for sink in list_sinks(table))
        registry = build_registry() if is_printed else Registry.from_entry_points()
        jobs += [(draft, job, registry) for job in prepare_jobs(add_logins(draft, registry), registry, scratch)]

    failures = []
    for draft, job, registry in jobs:  # as in a mesh, a sink that fails does not hold up the others
        try:
            _run_in_default_mode(draft, job, registry, options, result)
        except CopyFailed as error:
            failures.append(error if len(jobs) == 1 else CopyFailed(f"{job.task.name}: {error}", error.reason))
    if failures:
        raise CopyFailed("\n".join(map(str, failures)), failures[0].reason, failures[0].code, fault=failures[0].fault)


def _run_in_default_mode(
    draft: DraftTask, job: CopyJob, registry: Registry, options: CopyOptions, result: CopyResult
) -> None:
    """Run one job of a task file. If it reads a log of messages and states no mode, prefer an incremental one."""
    from node.commands.copy.default_mode import KEPT_MODE_WARNING, prepare_incremental_job  # only for task files

    if incremental := prepare_incremental_job(draft, job, registry):
        try:
            return _run_file_job(*incremental, registry, options, result)
        except CopyFailed as error:
            if error.reason != HAS_FULL_COPY:
                raise
        result.warnings.append(KEPT_MODE_WARNING)
    return _run_file_job(draft, job, registry, options, result)


def _run_file_job(draft: DraftTask, job: CopyJob, registry: Registry, options: CopyOptions, result: CopyResult) -> None:
    """Run one job of a task file. Ask for a password if it is clear which server has refused the login."""
    for prompts in range(MAX_PROMPTS + 1):
        try:
            return _run_jobs([job], registry, options, result)
        except CopyFailed as error:
            tables = job.task.spec.sink if error.fault and error.fault.side == "sink" else [job.task.spec.source]
            url = " ".join({table["url"] for table in tables if table.get("url")})
            draft.connections[url] = ask_for_password(error, draft.connections.get(url), prompts)
        prepared = prepare_jobs(add_logins(draft, registry), registry, job.scratch)
        job = next(other for other in prepared if other.task.name == job.task.name)
    return None


def _run_jobs(
    jobs: list[CopyJob], registry: Registry, options: CopyOptions, result: CopyResult, *, is_endless: bool = False
) -> None:
    """Run the jobs one after another, each with the kind of `Copier` that it needs."""
    for job in jobs:
        follows = registry.get_source(job.task.spec.source["plugin"]).captures_changes
        if options.streams and not follows:
            raise UsageError("--stream needs --follow, or a task file with a source of changes; leave it out")
        if options.targets and not job.task.spec.targets:
            raise UsageError("--target chooses from a list; name that with --targets, or leave out --target")
        if options.targets and job.task.spec.has_one_result:
            raise UsageError("--target: the targets are written as one result; give --targets a shorter list instead")

        # With a temporary replication slot, each call loads all tables again, so messages must not suggest --stream.
        loads_singly = follows and not job.task.spec.source.get("temporary_slot")
        with lock_job(job), use_wording(STREAM_WORDING if loads_singly else {}), start_workers(job, registry):
            result.warnings += job.task.hints
            from node.commands.copy.copier import Copier  # it imports the node, while the worker starts

            copier = Copier
            if job.task.spec.targets and follows:
                from node.commands.copy.target_follower import TargetFollower

                copier = TargetFollower
            elif job.task.spec.has_target_scopes:
                from node.commands.copy.target_copier import TargetCopier

                copier = TargetCopier
            elif job.channel:  # the calling Python program sends or receives the rows
                from node.commands.copy.caller import ReceivingCopier, SendingCopier

                copier = ReceivingCopier if job.task.spec.source["plugin"] == CALLER else SendingCopier
            elif any(sink["plugin"] == PRINTER for sink in job.task.spec.sink):  # from a queue to standard output
                from node.commands.copy.printer import QueuePrinter

                copier = QueuePrinter
            elif follows:  # change data capture, as from the log of PostgreSQL
                from node.commands.copy.follower import Follower

                copier = Follower
            elif is_endless:  # `--follow` on a source without a log of changes
                from node.commands.copy.repeater import Repeater

                copier = Repeater

            run_loop(run_until_signal(copier(job, registry.select_loaded(), options, result).copy()))


async def run_until_signal(copy: Awaitable[None]) -> None:
    """The first signal lets the shards commit. The second ends the process, which is as safe as a crash."""
    task = asyncio.current_task()
    assert task is not None
    task.get_loop().set_exception_handler(report_loop_error)

    is_stopping = False  # `task.cancelling()` would also be true while any `asyncio.timeout` expires

    def stop_copy() -> None:
        nonlocal is_stopping
        if is_stopping:
            os._exit(INTERRUPTED)
        is_stopping = True
        task.cancel()

    for number in list_stop_signals():
        if signal.getsignal(number) is not signal.SIG_IGN:
            handle_signal(number, stop_copy)
    await copy

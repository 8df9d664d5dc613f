"""`--save`: adapts the task of a copy to a mesh, writes it, and lists what the mesh needs to run it."""

import contextlib
import dataclasses
import itertools
import json
import os
import shlex
import sys
import tomllib
from pathlib import Path

from collect_node._plugin.functions import SOCKET_SUFFIX
from collect_node._plugin.remedies import use_wording
from collect_node._plugin.system import CHANGE_EVENTS_OPTION
from collect_node._plugin.tree import get_fixed_prefix
from collect_node.client.variables import escape_variables
from collect_node.platform.loops import run_loop
from collect_node.platform.paths import to_native_path, to_portable_path
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.losses import Loss
from node.commands.copy.arguments import (
    CopyArguments,
    DraftTask,
    Table,
    asks_for_merge,
    build_task,
    list_endpoint_options,
    to_task_name,
)
from node.commands.copy.job import CopyJob, prepare_jobs
from node.commands.copy.messages import ARGUMENT_WORDING
from node.commands.copy.session import resolve_addresses
from node.commands.logins.local_connections import read_local_connections
from node.commands.terminal.failures import FAILED, CommandError, UsageError
from node.commands.terminal.inputs import confirm_losses
from node.commands.terminal.output import print_warning
from node.core.scheduling.eligibility import find_secret_names
from node.spec import addresses
from node.spec.addresses import STANDARD_STREAM
from node.spec.connections import unbind_table
from node.spec.functions import get_function_name
from node.spec.hosts import find_host, list_private_addresses
from node.spec.masks import hides_cursor, list_mask_secrets
from node.spec.proxies import format_add_command
from node.spec.streams import list_all_transforms
from node.spec.target_templates import MARK
from node.spec.targets import get_list_source
from node.spec.tenant_grants import DEFAULT
from node.spec.toml import format_task_file
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_proxy_name, get_traits
from plugins.files.outputs import locate_parts
from plugins.shared.network.policy import CALLER_POLICY

CONNECTION_HINT = (
    "A connection needs no restart and no separate secret: run `collect connections add NAME URL`, and repeat this "
    "command with NAME in place of the URL."
)


def _list_endpoints(draft: DraftTask) -> dict[str, Table]:
    return {"source": draft.table["source"], "sink": draft.table["sink"], "targets": get_list_source(draft.table)}


async def write_choices(draft: DraftTask, job: CopyJob) -> None:
    """Ask an API for its first page, and add the options that its source chooses to the task."""
    from node.commands.local_job import open_job
    from node.core.protocol.jobs import JobStep
    from node.execution.jobs.choices import add_choices, read_stream_choices
    from node.execution.jobs.trial_job import build_trial_job

    try:
        async with open_job(
            build_trial_job(job.task.data), job.config, {}, JobStep("source"), policy=CALLER_POLICY
        ) as plugins:
            choices = await read_stream_choices(plugins)
    except CommandError as error:  # perhaps only the nodes can reach it
        print_warning(f"the API could not be read, so each run will choose its rows and pages: {error}")
        return

    for stream, chosen in choices.items():
        if chosen:
            section = draft.table.setdefault("streams", {}).setdefault(stream, {}) if stream else draft.table
            section["source"] = add_choices(section.get("source", {}), chosen)


def relate_paths(draft: DraftTask) -> dict[str, Path]:
    """Make the paths relative to the current folder, or else to a root of their own. Returns those roots."""
    roots = {}
    for role, table in _list_endpoints(draft).items():
        if "://" in table.get("path", "://"):
            continue
        if role == "sink" and get_traits(table).is_file and addresses.split_suffix(table["path"])[1]:
            raise UsageError(f"--save: a node cannot write the compressed file {table['path']}; choose another sink")
        path = Path(os.path.abspath(os.path.expanduser(table["path"])))  # noqa: PTH100, PTH111 -- links keep their names
        if path.is_relative_to(Path.cwd()):
            relative = path.relative_to(Path.cwd()).as_posix()
            roots["default"] = Path.cwd()
            table["path"] = f"default:{relative}" if ":" in relative else relative
        else:
            roots[role] = Path(to_native_path("/" + get_fixed_prefix(to_portable_path(str(path)).replace(MARK, "*"))))
            table["path"] = f"{role}:{path.relative_to(roots[role]).as_posix()}"
    return roots


def list_mesh_steps(draft: DraftTask, roots: dict[str, Path], file: Path, takeover: list[str]) -> list[str]:
    """List what the user must do before the task runs on a mesh, as the lines that `--save` prints.

    It also changes `draft`: a source or sink with a named connection keeps only that name, without its address.
    `roots`: the result of `relate_paths`. `takeover`: the result of `list_takeover_steps`, if the command has run.
    """
    draft.table["source"].pop("temporary_slot", None)  # with it, each restart of a node would load all tables again
    steps = _list_root_steps(roots)

    private_hosts: dict[str, list[str]] = {}
    credentials = []
    # Each endpoint of an API may name secrets of its own, in `streams.NAME.source`.
    endpoint_secrets = find_secret_names(list_endpoint_options(draft.table))
    for role, table in _list_endpoints(draft).items():
        if proxy := get_proxy_name(table):
            steps.append(f"Unless the mesh has it, add the proxy: {format_add_command(proxy, DEFAULT)}")
        if connection := table.get("connection"):
            if connection in read_local_connections():  # any other connection has come from the mesh
                steps.append(f"Unless the mesh has it, add the connection: collect connections add {connection}")
            parent, key = (draft.table[role], "source") if role == "targets" else (draft.table, role)
            parent[key] = unbind_table(table)
            continue
        host = find_host(table)
        # Unlike the command, a node connects to a private address such as 10.0.0.5 only if node.toml allows it.
        private = [] if proxy else list_private_addresses(host)
        if private:
            private_hosts[str(host)] = private

        # A Python function gets no secret that is bound to a host.
        binding = "" if get_function_name(table) else f" --host {shlex.quote(host or 'HOST')}"
        secrets = find_secret_names([table])
        if role == "source":
            secrets |= endpoint_secrets
        for secret in sorted(secrets):
            credentials.append(f"Store {_describe_secret(secret, table)}: collect secrets set {secret}{binding}")

    if private_hosts:  # in one step, because a second line `allow` would take the place of the first
        allowed = json.dumps(list(dict.fromkeys(itertools.chain(*private_hosts.values()))))
        hosts = " and ".join(private_hosts)
        steps.append(f"Allow the address of {hosts} in node.toml, and restart the node: [network] allow = {allowed}")
    steps += credentials
    # The remaining secrets are those of transforms, such as a `mask_key`. Another value would give other masks.
    mask_secrets = find_secret_names([draft.table.get("transform"), draft.table.get("streams")]) - endpoint_secrets
    for secret in sorted(mask_secrets):
        steps.append(f"Store the value that the command has used, or the task stops: collect secrets set {secret}")
    for function in filter(None, map(get_function_name, [draft.table["source"], *draft.table.get("transform", ())])):
        steps.append(f'Start the node with --accept-code, or with this in node.toml: [exec] functions = ["{function}"]')
    steps += [*takeover, *_list_submit_steps(draft, file)]

    lines = [f"  - {step}" for step in dict.fromkeys(steps)]
    if private_hosts:
        lines.append(CONNECTION_HINT)
    return lines


def _describe_secret(secret: str, table: Table) -> str:
    """Say which value a secret needs. Users would otherwise store the bare token of an Authorization header."""
    for header, value in table.get("headers", {}).items():
        if header.lower() == "authorization" and value == {"secret": secret}:
            return 'the whole value of the Authorization header, including a prefix such as "Bearer"'
    return "the credential"


def _list_root_steps(roots: dict[str, Path]) -> list[str]:
    """Say how to start a node that has these roots."""
    steps = []
    if "default" not in roots:
        steps.append("Start a node with `collect-node`, unless one is running")
    for root, folder in roots.items():
        declaration = f'[roots.{root}] path = "{folder.as_posix()}" in node.toml'
        if root == "default":
            steps.append(f"Start the node in {folder}, or declare {declaration}")
        else:
            steps.append(f"Declare {declaration}")
    return steps


def list_takeover_steps(job: CopyJob, registry: Registry, name: str, tenant: str | None) -> list[str]:
    """List what the user must do so that the saved task takes over the rows that the command has copied.

    `job` is that of the command. `name` and `tenant` are those of the saved task.
    """
    from node.execution.jobs.source_identity import can_keep_bookmarks  # it imports the node

    spec = job.task.spec
    # A sink knows a copy by its name and tenant, so a task with another name or tenant cannot take over its rows.
    if name != job.task.name:
        return [
            (
                "Another task file here has the name by which the sink knows this copy. So load the sink again under "
                f"the new name: repeat the command with `--set name={name} --full-refresh --yes` and without --save. "
                "That replaces all rows of its tables, including those that the source no longer has. "
                f"Then save it again with `--set name={name}`"
            )
        ]
    if tenant not in (None, job.task.tenant):
        return [f"Give the task a sink of its own: the tenant {tenant} cannot take over the rows of a command"]
    # The mark names the state folder of the last call that has succeeded, and that name is a digest of its options.
    if job.name_mark.read_text() != job.folder.name:
        return [
            (
                "If the sink has rows of an earlier call, run this command without --save, and then save it again. "
                "A task takes over only a finished copy with the same options"
            )
        ]

    steps = []
    # A single file such as sales.parquet is built from parts. The command keeps them in a work folder, whereas a task
    # expects them beside the file. If the command has kept none, the task has nothing to continue.
    for work, target in job.list_single_files():
        if not locate_parts(work).is_dir():
            if not target.exists():
                return []
            return [f"Move {target} away, because a task replaces only a file that it has written"]
        steps.append(f"Give the task the parts of the file: move {locate_parts(work)} to {locate_parts(target)}")
    if "://" not in spec.sink[0].get("path", "://"):  # the sink is a local path
        steps.append("If the node is on another host, first copy the sink there, including its hidden files")

    effect = "continues where the command ended"
    if spec.targets and registry.get_source(spec.source["plugin"]).captures_changes:
        effect = "needs `collect run --full-refresh`, because it cannot continue the change streams of a command"
    elif spec.source.get("temporary_slot"):
        effect = "loads all tables again, because the command ran without --keep-slot"
    elif not (can_keep_bookmarks(spec, registry) or registry.get_source(spec.source["plugin"]).captures_changes):
        effect = "starts from the beginning and may need --full-refresh, because the sink has no state of this copy"
    elif spec.incremental and hides_cursor(spec, "") and not list_mask_secrets(list_all_transforms(spec)):
        effect = (
            "cannot continue from a hidden cursor without a mask_key: an upsert reads all rows again, and an append "
            "is refused, so give it a new sink"
        )
    return [*steps, f"Stop using the command. The task {effect}"]


def _list_submit_steps(draft: DraftTask, file: Path) -> list[str]:
    submit = f"Submit it: collect submit {shlex.quote(str(file))}"
    if draft.table.keys() & {"schedule", "after"}:
        return [submit, f"Start a run now: collect run {draft.table['name']} --wait"]
    if draft.table["source"].get("idle_timeout") == "never":
        return [submit]
    return ['To run it regularly, add a line such as schedule = "every 1h" at the top of the file', submit]


def choose_task_name(file: Path, recorded: str | None) -> str:
    """Choose a name that no other task file in the folder has.

    That is `recorded`, by which the sinks know an earlier call of the copy, or else the name of the file.
    """
    taken = set()
    for other in file.parent.glob("*.toml"):
        with contextlib.suppress(OSError, ValueError):
            if other.name != file.name and other.is_file():
                taken.add(str(tomllib.loads(other.read_text(encoding="utf-8-sig")).get("name")))
    stem = to_task_name(file.stem)
    numbered = (f"{stem:.55}-{number}" for number in itertools.count(2))
    return next(name for name in itertools.chain([recorded, stem], numbered) if name and name not in taken)


def _prepare_saved_task(
    arguments: CopyArguments, connections: dict[str, ConnectionSpec], registry: Registry
) -> tuple[DraftTask, CopyJob]:
    """The task is a mirror if an earlier call has found change events in its source; see `change_events`."""
    draft = build_task(arguments, connections, registry)
    job = prepare_jobs(draft, registry, Path())[0]
    if job.task.spec.has_one_result:  # for a single file, a node would not choose that
        draft.table["targets"]["one_result"] = True
    if job.task.spec.source.get(CHANGE_EVENTS_OPTION):
        with contextlib.suppress(UsageError):  # as with several topics
            mirror = build_task(arguments, connections, registry, has_events=True)
            mirror_job = prepare_jobs(mirror, registry, Path())[0]
            if (mirror_job.folder / "node").exists():
                return mirror, mirror_job
    return draft, job


@use_wording(ARGUMENT_WORDING)
def save_task(arguments: CopyArguments, file: Path, *, yes: bool) -> None:
    """Check the task, write it without its credentials, and say what a mesh needs for it. Raises CommandError."""
    if arguments.channel:  # the calling Python program sends or receives the rows
        raise UsageError("save= needs a source that a node can reach; copy the data into a file or a table first")
    if not arguments.sink or STANDARD_STREAM in (arguments.source, arguments.sink):
        raise UsageError("--save needs a source and a sink that a node can reach, so neither can be - or a task file")
    if arguments.limit is not None:
        raise UsageError("--limit takes a sample, which a mesh does not do; leave out --limit or --save")
    if any(function.endswith(SOCKET_SUFFIX) for function in arguments.functions):
        raise UsageError('a task file cannot hold a function; put it into a file, and name it as "file.py:name"')

    registry = Registry.from_entry_points()
    connections = resolve_addresses(arguments)
    if asks_for_merge(arguments, connections):
        from node.commands.copy.merging import turn_tables_into_targets  # it imports the node

        arguments, _ = turn_tables_into_targets(arguments, connections["source"], registry)
        print_warning("the task merges the tables that match now; add later ones to its [targets]")
    draft, job = _prepare_saved_task(arguments, connections, registry)

    # A sink knows a copy by its name, so use the one that the command uses. The command adds a digest if the copy has
    # a `topic_prefix`, or if another job has the default name; see `Follower._needs_own_name`. The folder "node" exists
    # if a call under that name has left its state.
    unique = job.derive_unique_job()
    is_new_and_unnamed = not (job.is_named or (job.folder / "node").exists())
    if is_new_and_unnamed and (job.topic_prefix or (unique.folder / "node").exists()):
        job = unique

    has_run = job.name_mark.exists()
    # An incremental copy keeps its name in any case, because the command may have run on another host.
    recorded = job.task.name if has_run or job.task.spec.mode == "incremental" else None
    name = draft.table["name"] if job.is_named else choose_task_name(file, recorded)
    takeover = list_takeover_steps(job, registry, name, draft.table.get("tenant")) if has_run else []
    # Build the task again, as if the user had given `--set name=NAME`.
    if name != draft.table["name"]:
        arguments = dataclasses.replace(arguments, settings=(*arguments.settings, f'name="{name}"'))
        draft, job = _prepare_saved_task(arguments, connections, registry)
    if get_traits(job.task.spec.source).is_api and not job.task.spec.targets:  # each target has its own choices
        run_loop(write_choices(draft, job))
    steps = list_mesh_steps(draft, relate_paths(draft), file, takeover)

    try:
        text = escape_variables(format_task_file(draft.table))
    except ValueError as error:  # `--set` takes JSON, which has values that TOML lacks, such as null
        raise UsageError(f"--save: {error}; leave that --set out") from None
    try:
        if file.exists() and file.read_bytes() != text.encode():
            confirm_losses([Loss(effect=f"{file} exists, and would be replaced", rows=0)], yes=yes)
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise CommandError(f"--save {file}: cannot be written: {error.strerror}", FAILED) from None

    heading = f"Wrote the task {job.task.name} to {file}. Nothing was copied. To run it on a mesh:"
    print("\n".join([heading, *steps]), file=sys.stderr)

"""Adapts the task of a copy to a mesh, and lists what the mesh needs to run it."""

import contextlib
import itertools
import json
import os
import shlex
import tomllib
from pathlib import Path

from collect_node.platform.paths import to_native_path, to_portable_path
from collect_node.plugin.tree import get_fixed_prefix
from node.cli.copy.arguments import DraftTask, to_task_name
from node.cli.copy.receipts import Receipt
from node.cli.failures import UsageError
from node.cli.hosts import find_host, list_private_addresses
from node.cli.local_connections import read_local_connections
from node.core.scheduling.eligibility import find_secret_names
from node.spec import addresses
from node.spec.connections import unbind_table
from node.spec.functions import get_function_name
from plugins.traits import get_traits

CONNECTION_HINT = (
    "A connection needs no restart and no separate secret: run `collect connections add NAME URL`, and repeat this "
    "command with NAME in place of the URL."
)


def relate_paths(draft: DraftTask) -> dict[str, Path]:
    """Make the paths relative to the current folder, or else to a root of their own. Returns those roots."""
    roots = {}
    for role in ("source", "sink"):
        table = draft.table[role]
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
            roots[role] = Path(to_native_path("/" + get_fixed_prefix(to_portable_path(str(path)))))
            table["path"] = f"{role}:{path.relative_to(roots[role]).as_posix()}"
    return roots


def list_mesh_steps(
    draft: DraftTask, roots: dict[str, Path], file: Path, receipt: Receipt | None, *, is_renamed: bool
) -> list[str]:
    """List what the user must do before the task runs on a mesh. Tables with a connection lose its address.

    `receipt`: that of the copy which the task continues. `is_renamed`: the copy has run, but under another name.
    """
    steps = []
    private_hosts: dict[str, list[str]] = {}
    draft.table["source"].pop("temporary_slot", None)  # with it, each restart of a node would load all tables again
    if "default" not in roots:
        steps.append("Start a node with `collect-node`, unless one is running")
    for root, folder in roots.items():
        declaration = f'declare [roots.{root}] path = "{folder.as_posix()}" in node.toml'
        steps.append(f"Start the node in {folder}, or {declaration}" if root == "default" else f"D{declaration[1:]}")
    credentials = []
    for role in ("source", "sink"):
        table = draft.table[role]
        if connection := table.get("connection"):
            if connection in read_local_connections():  # any other connection has come from the mesh
                steps.append(f"Unless the mesh has it, add the connection: collect connections add {connection}")
            draft.table[role] = unbind_table(table)
            continue
        host = find_host(table)
        if private := list_private_addresses(host):
            private_hosts[str(host)] = private
        for secret in sorted(find_secret_names([table])):
            credentials.append(f"collect secrets set {secret} --host {shlex.quote(host or 'HOST')}")
    if private_hosts:  # in one step, because a second line `allow` would take the place of the first
        allowed = json.dumps(list(dict.fromkeys(itertools.chain(*private_hosts.values()))))
        hosts = " and ".join(private_hosts)
        steps.append(f"Allow the address of {hosts} in node.toml, and restart the node: [network] allow = {allowed}")
    steps += [f"Store the credential: {command}" for command in credentials]
    for secret in sorted(find_secret_names([draft.table.get("transform"), draft.table.get("streams")])):
        steps.append(f"Store the value that the command has used, or the task stops: collect secrets set {secret}")
    for function in filter(None, map(get_function_name, draft.table.get("transform", ()))):
        steps.append(f'Allow the function in node.toml, and restart the node: [exec] functions = ["{function}"]')
    if is_renamed:
        steps.append(
            "Another task file here has the name by which the sink knows this copy. So load the sink again under the "
            f"new name: repeat the command with --set name={draft.table['name']}, and without --save"
        )
    elif receipt and not receipt.mesh and "path" in draft.table["sink"] and "://" not in draft.table["sink"]["path"]:
        steps.append("If the node is on another host, first copy the sink there, including its hidden files")
    steps += _list_submit_steps(draft, file, receipt)
    return [*(f"  - {step}" for step in dict.fromkeys(steps)), *([CONNECTION_HINT] if private_hosts else [])]


def _list_submit_steps(draft: DraftTask, file: Path, receipt: Receipt | None) -> list[str]:
    quoted = shlex.quote(str(file))
    command = f"collect submit {quoted}"
    if receipt and receipt.mesh:
        return [f"The task at {receipt.mesh} continues this copy already. Update it: collect task apply {quoted}"]
    submit = f"Submit it: {command}"
    if receipt:
        effect = "continues where the command ended"
        if receipt.reloads:
            effect = "loads all tables again, because the command ran without --keep-slot"
        submit = f"Stop using the command. Submit the task as this user on this host, and it {effect}: {command}"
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
                taken.add(str(tomllib.loads(other.read_text(encoding="utf-8")).get("name")))
    stem = to_task_name(file.stem)
    numbered = (f"{stem:.55}-{number}" for number in itertools.count(2))
    return next(name for name in itertools.chain([recorded, stem], numbered) if name and name not in taken)

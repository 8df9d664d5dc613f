"""Sends the code of Python functions with their tasks, for `collect submit` and `collect task apply`.

Pinning and sending are separate steps, so that a plan or a declined question leaves no code on the nodes.
"""

import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import msgspec

from collect_node import AsyncClient, ProblemError
from collect_node._plugin.functions import InvalidFunction
from collect_node.schema.code import CodeBundle, FunctionList
from node.commands.cli.session import Endpoint, call_mesh
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text
from node.commands.terminal.output import print_warning
from node.commands.terminal.spec_files import Specs, get_tenant, is_folder
from node.spec.functions import list_function_tables
from plugins.transforms.function_code import REFERENCE, FunctionCode, has_function_file
from plugins.transforms.sent_code import check_bundle

Bundles = dict[str, CodeBundle]
"""By id."""


def pin_code(specs: Specs, arguments: Sequence[str], endpoint: Endpoint) -> Bundles:
    """Write `digest` and `code` into the tasks whose code travels with them, and return what the mesh lacks.

    A function that a node allows, or that has a digest already, is left as it is. `arguments`: the files and folders of
    the command. Raises UsageError.
    """
    warn_of_unsent_edits(specs, arguments)

    unpinned = [(label, spec, table) for label, spec in specs for table in _list_unpinned_tables(spec)]
    if not unpinned:
        return {}

    functions = call_mesh(endpoint, _fetch_functions)
    unsent = {}
    for label, spec, table in unpinned:
        reference = str(table["function"])
        if not _should_send(reference, functions):
            continue  # the node decides, and words any refusal

        try:
            bundle = build_bundle(reference, get_tenant(spec), _list_folders(label, arguments))
        except (InvalidFunction, OSError) as error:
            raise UsageError(sanitize_text(f"{label}: function {reference}: {error}")) from None
        table.update(digest=bundle.digest, code=bundle.compute_id())
        if table["code"] not in functions.stored:
            unsent[table["code"]] = bundle
    return unsent


def _list_unpinned_tables(spec: dict[str, Any]) -> list[dict[str, Any]]:
    if "sites" in spec:
        return []
    return [table for table in list_function_tables(spec) if not (table.get("digest") or table.get("code"))]


def _should_send(reference: str, functions: FunctionList) -> bool:
    return functions.accepts_code and reference not in functions.allowed and bool(REFERENCE.fullmatch(reference))


class BulkCode:
    """Pins the functions in the lines of a bulk file. Each is read and sent once, so all lines get the same code."""

    def __init__(self, path: Path, client: AsyncClient) -> None:
        self._label = str(path)
        self._client = client
        self._functions: FunctionList | None = None
        self._pins: dict[tuple[str, str], dict[str, str]] = {}
        """(function, tenant) -> its options `digest` and `code`; empty if its code does not travel."""

    async def pin_line(self, line: bytes) -> bytes:
        """Return the line as the mesh gets it. An invalid line stays as it is, and the node explains its error."""
        if not _may_name_function(line):
            return line
        try:
            spec = msgspec.json.decode(line, type=dict[str, Any])
        except (msgspec.DecodeError, ValueError, RecursionError):
            return line

        is_changed = False
        for table in _list_unpinned_tables(spec):
            key = str(table["function"]), get_tenant(spec)
            if key not in self._pins:
                self._pins[key] = await self._send_function(*key)
            if self._pins[key]:
                table.update(self._pins[key])
                is_changed = True
        return msgspec.json.encode(spec) if is_changed else line

    async def _send_function(self, reference: str, tenant: str) -> dict[str, str]:
        if self._functions is None:
            self._functions = await _fetch_functions(self._client)
        if not _should_send(reference, self._functions):
            return {}

        # The node refuses the lines of a function that cannot be sent. They must not block the other lines.
        try:
            bundle = build_bundle(reference, tenant, _list_folders(self._label, ()))
            code_id = bundle.compute_id()
            if code_id not in self._functions.stored:
                await _send_bundle(self._client, bundle)
        except (InvalidFunction, OSError) as error:
            print_warning(f"{self._label}: function {reference}: {error}")
            return {}
        except ProblemError as error:
            if error.problem.status not in (403, 422):  # it may pass, and a repeated command must send equal lines
                raise
            print_warning(_explain_refusal(reference, error))
            return {}
        return {"digest": bundle.digest, "code": code_id}


def warn_of_unsent_edits(specs: Specs, arguments: Sequence[str]) -> None:
    """Warn of each task file that names code sent earlier, as `collect show --spec` does, if the local code differs."""
    for label, spec in specs:
        for table in list_function_tables(spec):
            reference = str(table["function"])
            if table.get("code") and _is_edited(reference, str(table.get("digest")), _list_folders(label, arguments)):
                print_warning(
                    f"{label}: the local code of {reference} differs from the version that the task names, and is "
                    "not sent; to send it, remove `digest` and `code` from the task file"
                )


def _is_edited(reference: str, digest: str, folders: Sequence[Path]) -> bool:
    try:
        folder = _find_folder(reference, folders)
        return folder is not None and FunctionCode(reference, str(folder.absolute())).digest != digest
    except (InvalidFunction, OSError):  # the code that was sent was valid
        return True


def locate_sendable_functions(label: str, spec: dict[str, Any], allowed: Collection[str]) -> dict[str, str]:
    """Return the folder of each function that would be sent with a task, by reference. Raises UsageError."""
    folders = _list_folders(label, ())
    located = {}
    for table in list_function_tables(spec):
        reference = str(table["function"])
        try:
            if reference not in allowed and (folder := _find_folder(reference, folders)):
                build_bundle(reference, "default", folders)  # refuses libraries, and files outside the folders
                located[reference] = str(folder.absolute())
        except (InvalidFunction, OSError) as error:
            raise UsageError(sanitize_text(f"{label}: function {reference}: {error}")) from None
    return located


def _list_folders(label: str, arguments: Sequence[str]) -> list[Path]:
    """List the folders in which the path of a function may begin, for the task file `label`."""
    around = [Path(name) for name in arguments if is_folder(name) and Path(label).is_relative_to(name)]
    return [Path(label).parent, *around, Path()]


def _find_folder(reference: str, folders: Sequence[Path]) -> Path | None:
    if not REFERENCE.fullmatch(reference):
        return None
    return next((folder for folder in folders if has_function_file(reference, folder)), None)


async def _fetch_functions(client: AsyncClient) -> FunctionList:
    try:
        return await client.list_functions()
    except ProblemError as error:
        if error.problem.status != 403:  # a viewer may not list them
            raise
        return FunctionList()


def build_bundle(reference: str, tenant: str, folders: Sequence[Path]) -> CodeBundle:
    """Read a function from the first of these folders that has its file. Raises InvalidFunction."""
    folder = _find_folder(reference, folders)
    if folder is None:
        raise InvalidFunction(
            "its file is neither beside the task file nor in the current folder, and no node allows it; "
            "check the path, or add it to [exec] functions in node.toml"
        )
    code = FunctionCode(reference, str(folder.absolute()))
    bundle = CodeBundle(function=reference, tenant=tenant, digest=code.digest, files=code.export_files(folders))
    check_bundle(bundle)
    return bundle


def list_unsent_functions(spec: dict[str, Any], unsent: Bundles) -> list[str]:
    return [table["function"] for table in list_function_tables(spec) if str(table.get("code")) in unsent]


def send_bundles(unsent: Bundles, endpoint: Endpoint) -> None:
    """Raise CommandError if the mesh refuses one."""

    async def send_each(client: AsyncClient) -> None:
        for bundle in unsent.values():
            try:
                await _send_bundle(client, bundle)
            except ProblemError as error:
                raise CommandError(_explain_refusal(bundle.function, error)) from None

    if unsent:
        call_mesh(endpoint, send_each)


async def _send_bundle(client: AsyncClient, bundle: CodeBundle) -> None:
    await client.send_code(bundle)
    print(sanitize_text(f"sent the code of {bundle.function}"), file=sys.stderr)


def _explain_refusal(function: str, error: ProblemError) -> str:
    reason = error.problem.detail
    if error.problem.status == 403:
        reason = "only an admin of the whole mesh may send code; use such a token"
    return sanitize_text(f"the code of {function} was not sent: {reason}")


def _may_name_function(line: bytes) -> bool:
    """Check cheaply whether a line of JSON can have the key `function`, so that most of a bulk file is not decoded.

    False is certain, because the key can be spelled differently only with a Unicode escape.
    """
    return b'"function"' in line or b"\\u00" in line

"""Sends the code of Python functions with their tasks, for `collect submit` and `collect task apply`.

Pinning and sending are separate steps, so that a plan or a declined question leaves no code on the nodes.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from collect_node import AsyncClient, ProblemError
from collect_node.plugin.functions import InvalidFunction
from collect_node.schema.code import CodeBundle, FunctionList
from node.cli.failures import CommandError, UsageError, sanitize_text
from node.cli.session import Endpoint, call_mesh
from node.cli.spec_files import Specs, is_folder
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
    unpinned = [
        (label, spec, table)
        for label, spec in specs
        for table in list_function_tables(spec)
        if "sites" not in spec and not (table.get("digest") or table.get("code"))
    ]
    if not unpinned:
        return {}

    functions = call_mesh(endpoint, _fetch_functions)
    unsent = {}
    for label, spec, table in unpinned:
        reference = str(table["function"])
        if not functions.accepts_code or reference in functions.allowed or not REFERENCE.fullmatch(reference):
            continue  # the node decides, and words any refusal

        around = [Path(name) for name in arguments if is_folder(name) and Path(label).is_relative_to(name)]
        try:
            bundle = build_bundle(reference, str(spec.get("tenant", "default")), [Path(label).parent, *around, Path()])
        except (InvalidFunction, OSError) as error:
            raise UsageError(sanitize_text(f"{label}: function {reference}: {error}")) from None
        table.update(digest=bundle.digest, code=bundle.compute_id())
        if table["code"] not in functions.stored:
            unsent[table["code"]] = bundle
    return unsent


async def _fetch_functions(client: AsyncClient) -> FunctionList:
    try:
        return await client.list_functions()
    except ProblemError as error:
        if error.problem.status not in (403, 404):  # a viewer, or a node of version 3.1.0
            raise
        return FunctionList()


def build_bundle(reference: str, tenant: str, folders: Sequence[Path]) -> CodeBundle:
    """Read a function from the first of these folders that has its file. Raises InvalidFunction."""
    folder = next((folder for folder in folders if has_function_file(reference, folder)), None)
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
                await client.send_code(bundle)
            except ProblemError as error:
                reason = error.problem.detail
                if error.problem.status == 403:
                    reason = "only an admin of the whole mesh may send code; use such a token"
                raise CommandError(sanitize_text(f"the code of {bundle.function} was not sent: {reason}")) from None
            print(sanitize_text(f"sent the code of {bundle.function}"), file=sys.stderr)

    if unsent:
        call_mesh(endpoint, send_each)

"""Decides which Python functions a task may run, and fixes the version of their code in the task.

A node offers each function of `[exec] functions` like a program, under a name that includes the digest of its code.
A task needs the offer with its own digest, so all of its rows are made by the same code.

Code that was sent with a task is offered in the same way. That offer also includes the tenant and the id of the upload,
so it serves no other function or tenant. `digest` says whether a copy starts over, and ignores comments. `code` is the
id, which covers every byte, so a node can check it without parsing code that a newer Python has written.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from collect_node.schema.code import CODE_ID_PATTERN
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.model import SpecContext
from node.spec.problems import SpecProblems
from node.spec.streams import list_all_transforms
from node.spec.targets import get_list_source
from node.spec.tenant_grants import UPSTREAM, explain_grant
from plugins.catalog.traits import get_traits

DIGEST_MARK = "#"
CODE_OFFER = f"{DIGEST_MARK}accept-code"
"""The program name that a node offers if it accepts code that is sent with tasks."""
NO_NODE_ACCEPTS_CODE = "no live node accepts code"
ACCEPT_REMEDY = "start the nodes with --accept-code, or set accept_code = true in [exec] of their node.toml"
SEND_REMEDY = (
    "an admin sends it with `collect submit` or `collect task apply`, from a task file without `digest` and `code`"
)
_SENT_OFFER = re.compile(rf"{DIGEST_MARK}.*/({CODE_ID_PATTERN})\Z")


def get_function_name(table: PluginTable) -> str | None:
    """Return the function that a source or a transform runs, as `[exec] functions` names it."""
    return str(table["function"]) if "function" in table and get_traits(table).runs_function else None


def format_offer(function: str, digest: str) -> str:
    return f"{function}{DIGEST_MARK}{digest}"


def format_sent_offer(function: str, digest: str, tenant: str, code_id: str) -> str:
    return format_offer(function, f"{digest}/{tenant}/{code_id}")


def is_sent_offer(offer: str) -> bool:
    return _SENT_OFFER.search(offer) is not None


def extract_code_ids(offers: Iterable[str]) -> set[str]:
    return {match[1] for match in map(_SENT_OFFER.search, offers) if match}


def list_allowed_functions(offers: Iterable[str]) -> list[tuple[str, str]]:
    """Return (function, digest of its code) for each of the nodes' program names that stems from `[exec] functions`."""
    parts = (offer.rpartition(DIGEST_MARK) for offer in sorted(offers) if not is_sent_offer(offer))
    return [(function, digest) for function, _, digest in parts if function]


def iter_transforms(task: Mapping[str, Any]) -> Iterator[PluginTable]:
    """Yield the transforms of a task that has not been checked yet."""
    streams = task.get("streams")
    for section in [task, *(streams.values() if isinstance(streams, dict) else ())]:
        if isinstance(section, dict) and isinstance(section.get("transform"), list):
            yield from (table for table in section["transform"] if isinstance(table, dict))


def list_function_tables(task: Mapping[str, Any]) -> list[PluginTable]:
    """List the sources and transforms that run a function, in a task that has not been checked yet."""
    tables = (task.get("source"), get_list_source(task), *iter_transforms(task))
    return [table for table in tables if isinstance(table, dict) and get_function_name(table)]


def list_function_offers(spec: TaskSpec) -> set[str]:
    """Return the program names, such as "FUNCTION#DIGEST", that a node must offer to run a task's Python functions."""
    listing = (spec.targets and spec.targets.source) or {}
    offers = set()
    for table in (spec.source, listing, *list_all_transforms(spec)):
        function = get_function_name(table)
        if function and table.get("code"):
            offers.add(format_sent_offer(function, table.get("digest", ""), spec.tenant, table["code"]))
        elif function:
            offers.add(format_offer(function, table.get("digest", "")))
    return offers


def list_sent_offers(spec: TaskSpec) -> list[str]:
    return sorted(filter(is_sent_offer, list_function_offers(spec)))


def _check_sent_code(
    code_id: str, context: SpecContext, pointer: str, problems: SpecProblems, *, at_sites: bool
) -> None:
    """Check the option `code`, the id of Python code that was uploaded with the task.

    A node must accept such code, but need not have it yet, because the preview of a task uploads none.
    """
    if at_sites or context.tenant == UPSTREAM:
        problems.add(pointer, "no code is sent to sites", remedy="remove it, and allow the function at each site")
    elif context.runs_here:
        problems.add(pointer, "only a node runs code that was sent", remedy="remove it to use the file on this host")
    elif not re.fullmatch(CODE_ID_PATTERN, code_id):
        problems.add(pointer, "is not the id of any code", value=code_id, remedy=SEND_REMEDY)
    elif CODE_OFFER not in context.programs:
        problems.add(pointer, NO_NODE_ACCEPTS_CODE, remedy=ACCEPT_REMEDY)


def pin_function(
    table: PluginTable, context: SpecContext, pointer: str, problems: SpecProblems, *, at_sites: bool
) -> None:
    """Check that the task may run the Python function of a source or transform, if it has one.

    If the table has neither `digest` nor `code`, the digest of the code that the nodes offer is written into it, so
    that all runs use that version.
    """
    if (function := get_function_name(table)) is None:
        return

    offers = list_allowed_functions(context.programs)
    digests = [digest for name, digest in offers if name == function]
    given = table.get("digest")

    # `context.tenant` is set for an isolated tenant, and is `UPSTREAM` when a site checks a task of the main mesh.
    if context.tenant not in (None, UPSTREAM):
        message = "an isolated tenant cannot run Python functions"
        remedy = "use another source, such as `http`" if pointer.endswith("/source") else "use the transform `fields`"
        problems.add(f"{pointer}/function", message, value=function, remedy=remedy)
    elif table.get("code"):
        _check_sent_code(table["code"], context, f"{pointer}/code", problems, at_sites=at_sites)
    elif given in digests or (given and at_sites):  # each site compares the digest with its own code
        return
    elif not digests:
        allowed = sorted({name for name, _ in offers})
        message, remedy = _explain_missing_function(function, context, at_sites=at_sites)
        problems.add(f"{pointer}/function", message, value=function, allowed=allowed, remedy=remedy)
    elif given:
        remedy = "copy the file of the main mesh to the site" if context.tenant else "remove digest to use the new code"
        message = f"the code of {function} is not that of this digest"
        problems.add(f"{pointer}/digest", message, value=given, allowed=digests, remedy=remedy)
    elif len(digests) > 1:
        message = "the nodes have different code for this function"
        problems.add(f"{pointer}/function", message, value=function, remedy="copy the same files to all of them")
    else:
        table["digest"] = digests[0]


def _explain_missing_function(function: str, context: SpecContext, *, at_sites: bool) -> tuple[str, str]:
    """Return the error message and the remedy for a function that no node offers."""
    remedy = (
        f'add "{function}" to [exec] functions in node.toml, and restart the node; if it is there, check that its file '
        "exists and has no syntax error"
    )
    if context.tenant == UPSTREAM:
        return (
            "the site does not allow this function",
            f"{explain_grant(UPSTREAM, 'programs', function)}; also {remedy}",
        )
    if at_sites:
        return "all sites must run the same code, so a node of this mesh needs the function too", remedy
    if not context.has_mesh:
        return "this host does not allow this function", remedy
    sending = SEND_REMEDY if CODE_OFFER in context.programs else ACCEPT_REMEDY
    return "no live node allows this function", f"{remedy}. Or let the code travel with the task: {sending}"

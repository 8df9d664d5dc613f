"""Decides which Python functions a task may run, and fixes the version of their code in the task.

A node offers each function of `[exec] functions` like a program, under a name that includes the digest of its code.
A task needs the offer with its own digest, so all of its rows are made by the same code.
"""

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.model import SpecContext
from node.spec.problems import SpecProblems
from node.spec.streams import list_all_transforms
from node.spec.tenant_grants import UPSTREAM, explain_grant
from plugins.traits import get_traits

DIGEST_MARK = "#"


def get_function_name(table: PluginTable) -> str | None:
    """Return the function that a source or a transform runs, as `[exec] functions` names it."""
    return str(table["function"]) if "function" in table and get_traits(table).runs_function else None


def format_offer(function: str, digest: str) -> str:
    return f"{function}{DIGEST_MARK}{digest}"


def list_function_offers(spec: TaskSpec) -> set[str]:
    """Return the offers that a node needs for the functions of a task."""
    listing = (spec.targets and spec.targets.source) or {}
    return {
        format_offer(function, table.get("digest", ""))
        for table in (spec.source, listing, *list_all_transforms(spec))
        if (function := get_function_name(table))
    }


def pin_function(
    table: PluginTable, context: SpecContext, pointer: str, problems: SpecProblems, *, at_sites: bool
) -> None:
    """Check that a node offers the function of a plugin, and write the digest of its code into the table."""
    if (function := get_function_name(table)) is None:
        return

    offers = [offer.rpartition(DIGEST_MARK) for offer in sorted(context.programs) if DIGEST_MARK in offer]
    digests = [digest for name, _, digest in offers if name == function]
    given = table.get("digest")

    # `context.tenant` is set for an isolated tenant, and is `UPSTREAM` when a site checks a task of the main mesh.
    if context.tenant not in (None, UPSTREAM):
        message = "an isolated tenant cannot run Python functions"
        remedy = "use another source, such as `http`" if pointer.endswith("/source") else "use the transform `fields`"
        problems.add(f"{pointer}/function", message, value=function, remedy=remedy)
    elif given in digests or (given and at_sites):  # each site compares the digest with its own code
        return
    elif not digests:
        allowed = sorted({name for name, _, _ in offers})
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
    """Return the message and the remedy."""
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
    return "no live node allows this function" if context.has_mesh else "this host does not allow this function", remedy

"""What all commands share: the options that choose a node, and the call to it."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

from cyclopts import Group, Parameter

from collect_node import AsyncClient, ProblemError, Unconfirmed, Unreachable
from collect_node.client.connection import TIMEOUT
from collect_node.client.contexts import ConnectionTarget, get_current_context, resolve_target, resolve_urls
from node.commands.terminal.failures import (
    FAILED,
    OK,
    PARTLY,
    UNREACHABLE,
    USAGE,
    CommandError,
    NoNodeError,
    NotFoundError,
    UsageError,
    choose_refusal_code,
    format_problem,
)
from node.commands.terminal.inputs import confirm_losses
from node.commands.terminal.output import OutputFormat
from node.commands.terminal.startup import wait_for_local_node
from node.commands.terminal.status_line import print_event

if TYPE_CHECKING:
    from cyclopts.completion import CompletionContext


T = TypeVar("T")

COMPLETION_TIMEOUT = 3.0
"""Seconds that tab completion waits for the names of tasks."""
SLOW_NODE_REMEDY = "the node is busy or stuck; check its log and the load of its host, or name another with --url"

Flag = Annotated[bool, Parameter(negative="", show_default=False)]
RepeatedOption = Annotated[tuple[str, ...], Parameter(negative="", show_default=False)]
"""An option that can be repeated."""


CONNECTION = Group(
    "Connection",
    "Without these options: COLLECT_URL, the current context, or http://127.0.0.1:8700.",
    sort_key=1,
)


@Parameter(name="*", group=CONNECTION)
@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """The nodes to ask."""

    url: Annotated[RepeatedOption, Parameter(help="URL of a node. Repeat it to name others to try.")] = ()
    token_file: Annotated[Path | None, Parameter(help="File with the bearer token.")] = None
    context: Annotated[str | None, Parameter(help="Context in ~/.config/collect/contexts.toml.")] = None


def complete_task_name(context: "CompletionContext") -> list[str]:
    """List the names of tasks that begin with the word being typed, for tab completion. Errors are not shown."""

    async def list_names(client: AsyncClient, tenant: str | None) -> list[str]:
        page = await client.list_tasks(name=f"{context.incomplete}*", tenant=tenant, limit=200)
        return sorted({task.name for task in page.items if task.name})

    return _fetch_completions(context, list_names)


def complete_site_name(context: "CompletionContext") -> list[str]:
    """List the names of sites that begin with the word being typed."""

    async def list_names(client: AsyncClient, tenant: str | None) -> list[str]:
        return [
            site.name for site in await client.list_sites(tenant=tenant) if site.name.startswith(context.incomplete)
        ]

    return _fetch_completions(context, list_names)


def _fetch_completions(
    context: "CompletionContext", list_names: Callable[[AsyncClient, str | None], Awaitable[list[str]]]
) -> list[str]:
    typed = {
        name: option.value
        for name in ("--url", "--token-file", "--context", "--tenant")
        if (option := context.get(name))
    }

    async def fetch_names() -> list[str]:
        urls = typed.get("--url") or None
        client = AsyncClient(urls, token_file=typed.get("--token-file"), context=typed.get("--context"))
        async with client, asyncio.timeout(COMPLETION_TIMEOUT):
            return await list_names(client, typed.get("--tenant"))

    return asyncio.run(fetch_names())


_TASK_ARGUMENT = Parameter(name="id", completer=complete_task_name)
Ids = Annotated[str, _TASK_ARGUMENT, Parameter(help="Tasks, each by id, unique prefix of an id, or name.")]
Ref = Annotated[str, _TASK_ARGUMENT, Parameter(help="The task: its id, a unique prefix of the id, or its name.")]
Tenant = Annotated[str | None, Parameter(help="The tenant of a task that is given by name.")]
AtSite = Annotated[
    str | None, Parameter(help="For a task with `sites`: act only at this site.", completer=complete_site_name)
]
Output = Annotated[OutputFormat, Parameter(name=["-o", "--output"], help="Output format.")]
Yes = Annotated[Flag, Parameter(name=["-y", "--yes"], help="Do not ask for confirmation.")]
DEFAULT_ENDPOINT = Endpoint()


def is_mesh_named(endpoint: Endpoint) -> bool:
    """Check whether an option, the environment or the current context chooses the nodes."""
    return endpoint != DEFAULT_ENDPOINT or bool(os.environ.get("COLLECT_URL") or get_current_context())


def resolve_endpoint(endpoint: Endpoint) -> ConnectionTarget:
    """Choose the nodes and the token. If the node is starting on this host, wait until it is ready."""
    wait_for_local_node(resolve_urls(endpoint.url, endpoint.context))
    return resolve_target(endpoint.url, endpoint.token_file, endpoint.context)


def call_mesh(endpoint: Endpoint, action: Callable[[AsyncClient], Awaitable[T]], *, timeout: float = TIMEOUT) -> T:
    """Run `action` with a client.

    Raises CommandError if the mesh refuses (exit code 1), a value is invalid (2), or no node answers (4).
    """
    resolve_endpoint(endpoint)
    client = AsyncClient(
        endpoint.url or None, token_file=endpoint.token_file, context=endpoint.context, timeout=timeout
    )

    def report_overload(_: ProblemError) -> None:
        client.on_overload = None  # once is enough
        print_event("warning: the mesh is overloaded, and accepts new tasks only slowly; waiting for it")

    client.on_overload = report_overload

    async def run_with_client() -> T:
        async with client:
            return await action(client)

    try:
        return asyncio.run(run_with_client())
    except ProblemError as error:
        if error.code == "not-found":
            raise NotFoundError(format_problem(error.problem)) from None
        raise CommandError(format_problem(error.problem), choose_refusal_code(error.problem)) from None
    except Unreachable as error:
        if error.timed_out:
            raise CommandError(f"{error}\n  {SLOW_NODE_REMEDY}", UNREACHABLE) from None
        raise NoNodeError(
            f"{error}\n  is a node running? start one with `collect-node`, or name one with --url"
        ) from None
    except UnicodeEncodeError as error:
        raise UsageError(f"{error.object[:80]!a} is not {error.encoding.upper()}; set your terminal to UTF-8") from None


def fetch_token_tenant(endpoint: Endpoint) -> str | None:
    """Ask the mesh for the tenant of the token; None if it is for the whole mesh. Raises as `call_mesh` does."""
    return call_mesh(endpoint, lambda client: client.get_cluster()).tenant


def parse_duration_flag(flag: str, text: str) -> float:
    """Parse an option that takes a duration, or a number of seconds. Raises CommandError."""
    from node.spec.units import parse_duration

    try:
        return parse_duration(float(text) if text.replace(".", "", 1).isdecimal() else text)
    except ValueError as error:
        raise UsageError(f"{flag}: {error}") from None


def report_refusals(refusals: Sequence[object], total: int) -> int:
    """Print the refusals among `total` requests, and return the exit code."""
    for refusal in refusals:
        print(refusal, file=sys.stderr)
    return combine_exit_codes(refusals, total)


def combine_exit_codes(failures: Sequence[object], total: int) -> int:
    """Return the exit code for `total` requests of which `failures` failed."""
    if not failures:
        return OK
    if len(failures) < total:
        return PARTLY
    invalid = all(isinstance(failure, CommandError) and failure.code == USAGE for failure in failures)
    return USAGE if invalid else FAILED


async def send_confirmed(send: Callable[..., Awaitable[T]], *, yes: bool, prints_losses: bool = True) -> T:
    """Call a method of the client with its keyword `yes`. If the node says that data would be lost, ask and repeat.

    With `yes`, the losses are printed instead. A node names them only to an unconfirmed request, so turn
    `prints_losses` off if that request is costly or has another effect. Raises CommandError as `ask_confirmation` does.
    """
    try:
        return await send(yes=yes and not prints_losses)
    except Unconfirmed as refusal:
        confirm_losses(refusal.losses, yes=yes)
    return await send(yes=True)

"""What all commands share: the options that choose a node, and the call to it."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
from cyclopts import Group, Parameter

from collect_node import Client, ProblemError, Unreachable
from collect_node.client.connection import TIMEOUT
from node.cli.contexts import resolve_target
from node.cli.failures import FAILED, OK, PARTLY, UNREACHABLE, USAGE, CommandError, format_problem, refusal_code
from node.cli.output import OutputFormat

T = TypeVar("T")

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


Ids = Annotated[str, Parameter(name="id", help="Tasks, each by id, unique prefix of an id, or name.")]
Ref = Annotated[str, Parameter(name="id", help="The task: its id, a unique prefix of the id, or its name.")]
Tenant = Annotated[str | None, Parameter(help="The tenant of a task that is given by name.")]
Output = Annotated[OutputFormat, Parameter(name=["-o", "--output"], help="Output format.")]
DEFAULT_ENDPOINT = Endpoint()


def call_mesh(endpoint: Endpoint, action: Callable[[Client], Awaitable[T]], *, timeout: float = TIMEOUT) -> T:
    """Run `action` with a client. Raises CommandError if the mesh refuses (exit code 1), a value is invalid (2), or no
    node answers (4).
    """
    connection = resolve_target(endpoint.url, endpoint.token_file, endpoint.context)

    async def run_with_client() -> T:
        async with Client(connection.urls, connection.token, timeout=timeout) as client:
            return await action(client)

    try:
        return asyncio.run(run_with_client())
    except ProblemError as error:
        raise CommandError(format_problem(error.problem), refusal_code(error.problem)) from None
    except Unreachable as error:
        remedy = "is a node running? start one with `collect-node`, or name one with --url"
        raise CommandError(f"{error}\n  {remedy}", UNREACHABLE) from None
    except UnicodeEncodeError as error:
        text = f"{error.object[:80]!a} is not {error.encoding.upper()}; set your terminal to UTF-8"
        raise CommandError(text, USAGE) from None


def parse_duration_flag(flag: str, text: str) -> float:
    """Parse an option that takes a duration, or a number of seconds. Raises CommandError."""
    from node.spec.units import parse_duration

    try:
        return parse_duration(float(text) if text.replace(".", "", 1).isdecimal() else text)
    except ValueError as error:
        raise CommandError(f"{flag}: {error}", USAGE) from None


def parse_value(text: str) -> Any:
    """Parse an argument as JSON, or return it as text if it is not JSON. The node parses amounts such as 50GB."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text


def combine_exit_codes(failures: Sequence[object], total: int) -> int:
    """Return the exit code for `total` requests of which `failures` failed."""
    if not failures:
        return OK
    if len(failures) < total:
        return PARTLY
    invalid = all(isinstance(failure, CommandError) and failure.code == USAGE for failure in failures)
    return USAGE if invalid else FAILED


def ask_confirmation(question: str) -> None:
    """Ask on the terminal and end the command unless the answer is yes. Without a terminal, --yes is required."""
    if not sys.stdin.isatty():
        raise CommandError(f"{question} there is no terminal to ask on; add --yes to confirm", USAGE)
    if input(f"{question} [y/N] ").strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was changed")

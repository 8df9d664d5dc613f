"""The commands for secrets: list, set and delete them on all nodes."""

import getpass
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated

from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.access import Secret, SecretChange
from collect_node.schema.connections import ConnectionChange
from node.commands.cli.access.secret_files import read_secret_file
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Output, RepeatedOption, call_mesh, combine_exit_codes
from node.commands.terminal.failures import UsageError, build_refusal_error
from node.commands.terminal.output import print_items, print_progress, print_result, print_warning, print_warnings
from plugins.shared.options.masking import MIN_LENGTH_IN_DATA

Name = Annotated[str, Parameter(name="name", help="The name of the secret, as tasks write it.")]
Nodes = Annotated[
    RepeatedOption, Parameter(help='Store it only on these nodes, such as a,b. "*" lifts an earlier limit.')
]


def list_secrets(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the secrets of all nodes, and the hosts that they may go to. Values are never shown.

    For example:

        collect secrets list
    """
    print_items(call_mesh(endpoint, AsyncClient.list_secrets), _build_secret_row, output)


def _build_secret_row(secret: Secret) -> dict[str, str]:
    hosts = "any" if secret.hosts is None else " ".join(secret.hosts) or "none"
    limit = f" (limited to {' '.join(secret.limited_to)})" if secret.limited_to else ""
    return {"name": secret.name, "hosts": hosts, "nodes": " ".join(secret.nodes) + limit}


def set_secret(
    name: Annotated[str | None, Parameter(name="name", help="The name of the secret, as tasks write it.")] = None,
    *,
    file: Annotated[
        str | None,
        Parameter(
            name="--from", help="A file with a line NAME=VALUE for each secret, or -.", allow_leading_hyphen=True
        ),
    ] = None,
    host: Annotated[
        RepeatedOption,
        Parameter(
            help='A host that the secret may go to, or "*.example.com". Repeat it for several. Without it, a secret '
            'keeps its hosts. "*" lifts that binding.'
        ),
    ] = (),
    nodes: Nodes = (),
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Store a secret on all nodes, including later ones.

    The command asks for the value, or reads it from standard input.

    For example:

        collect secrets set API_TOKEN --host api.example.com
        cat token.txt | collect secrets set API_TOKEN --host api.example.com
        collect secrets set --from tokens.env --host api.example.com
    """
    if file is not None and name is None:
        return _set_secrets(read_secret_file(file), host, split_node_names(nodes), output, endpoint)
    if name is None or file is not None:
        raise UsageError("give either the name of one secret, or a file of secrets with --from")

    value = getpass.getpass(f"Value of {name}: ") if sys.stdin.isatty() else sys.stdin.read().rstrip("\r\n")
    if not value:
        raise UsageError("the value is empty; type it, or pipe it into the command")
    change = call_mesh(
        endpoint, lambda client: client.store_secret(name, value, hosts=host or None, nodes=split_node_names(nodes))
    )

    _warn_of_weak_secrets({name: value}, host, [change])
    return print_node_results(change, "stored", output)


def _warn_of_weak_secrets(values: Mapping[str, str], hosts: Sequence[str], changes: Sequence[SecretChange]) -> None:
    unbound = [change.name for change in changes if change.hosts is None]
    if unbound and not hosts:  # with --host "*", the user has chosen that
        print_warning(f"any task may send {abbreviate_names(unbound)} to any host; bind it with --host")

    bound = [change.name for change in changes if change.hosts is not None]
    if short := [name for name in bound if len(values[name]) < MIN_LENGTH_IN_DATA]:
        print_warning(
            f"{abbreviate_names(short)} has fewer than {MIN_LENGTH_IN_DATA} characters, so it is not masked if a "
            "server repeats it in its data; use a longer one"
        )


def _set_secrets(
    values: Mapping[str, str], hosts: Sequence[str], nodes: Sequence[str], output: Output, endpoint: Endpoint
) -> int:
    """Store the secrets of a file. The first refusal ends the command, which can then be repeated."""
    changes: list[SecretChange] = []

    async def store_secrets(client: AsyncClient) -> None:
        for name, value in values.items():
            try:
                changes.append(await client.store_secret(name, value, hosts=hosts or None, nodes=nodes))
            except ProblemError as error:
                print(f"stored {len(changes):,} of {format_count(len(values), 'secret')}", file=sys.stderr)
                raise build_refusal_error(name, error.problem) from None
            print_progress("stored", len(changes), len(values))

    call_mesh(endpoint, store_secrets)
    _warn_of_weak_secrets(values, hosts, changes)
    results = Counter((row["node"], row["result"]) for change in changes for row in _build_node_rows(change, "stored"))
    rows = [{"node": node, "secrets": count, "result": result} for (node, result), count in sorted(results.items())]
    print_result(changes, rows, output)
    print_warnings(dict.fromkeys(warning for change in changes for warning in change.warnings))
    failed = {node for change in changes for node in change.failed}
    return combine_exit_codes(list(failed), len(failed.union(*(change.nodes for change in changes))))


def delete_secret(name: Name, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> int:
    """Delete a secret on all nodes.

    For example:

        collect secrets delete API_TOKEN
    """
    return print_node_results(call_mesh(endpoint, lambda client: client.delete_secret(name)), "deleted", output)


def split_node_names(nodes: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for text in nodes for name in text.replace(",", " ").split())


def _build_node_rows(change: SecretChange | ConnectionChange, done: str) -> list[dict[str, str]]:
    rows = [{"node": node, "result": done} for node in change.nodes]
    rows += [{"node": node, "result": f"not {done}: {reason}"} for node, reason in change.failed.items()]
    rows += [{"node": node, "result": f"away; {done} when it returns"} for node in change.pending]
    return rows


def print_node_results(change: SecretChange | ConnectionChange, done: str, output: Output) -> int:
    """Print what each node did. The exit code says whether all did it."""
    print_result(change, _build_node_rows(change, done), output)
    print_warnings(change.warnings)
    return combine_exit_codes(list(change.failed), len(change.nodes) + len(change.failed))

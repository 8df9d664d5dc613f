"""The commands for secrets: list, set and delete them on all nodes."""

import getpass
import sys
from typing import Annotated

from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.schema.access import Secret, SecretChange
from collect_node.schema.connections import ConnectionChange
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Output, RepeatedOption, call_mesh, combine_exit_codes
from node.commands.terminal.failures import UsageError
from node.commands.terminal.output import print_items, print_result, print_warning, print_warnings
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
    name: Name,
    *,
    host: Annotated[
        RepeatedOption, Parameter(help='A host that the secret may go to, or "*.example.com". Repeat it for several.')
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
    """
    value = getpass.getpass(f"Value of {name}: ") if sys.stdin.isatty() else sys.stdin.read().rstrip("\r\n")
    if not value:
        raise UsageError("the value is empty; type it, or pipe it into the command")
    change = call_mesh(
        endpoint, lambda client: client.store_secret(name, value, hosts=host or None, nodes=split_node_names(nodes))
    )

    if not host:
        print_warning(f"any task may send {name} to any host; bind it with --host")
    elif len(value) < MIN_LENGTH_IN_DATA:
        print_warning(
            f"{name} has fewer than {MIN_LENGTH_IN_DATA} characters, so it is not masked if a server repeats it in "
            "its data; use a longer one"
        )
    return print_node_results(change, "stored", output)


def delete_secret(name: Name, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> int:
    """Delete a secret on all nodes.

    For example:

        collect secrets delete API_TOKEN
    """
    return print_node_results(call_mesh(endpoint, lambda client: client.delete_secret(name)), "deleted", output)


def split_node_names(nodes: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for text in nodes for name in text.replace(",", " ").split())


def print_node_results(change: SecretChange | ConnectionChange, done: str, output: Output) -> int:
    """Print what each node did. The exit code says whether all did it."""
    rows = [{"node": node, "result": done} for node in change.nodes]
    rows += [{"node": node, "result": f"not {done}: {reason}"} for node, reason in change.failed.items()]
    rows += [{"node": node, "result": f"away; {done} when it returns"} for node in change.pending]
    print_result(change, rows, output)
    print_warnings(change.warnings)
    return combine_exit_codes(list(change.failed), len(change.nodes) + len(change.failed))

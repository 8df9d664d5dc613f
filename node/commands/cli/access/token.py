"""The commands that decide which nodes belong to the mesh: join tokens, key rotation, revocations."""

import sys
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.client import tokens
from collect_node.schema.access import JoinToken, Revocation
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh, resolve_endpoint
from node.commands.terminal.failures import CommandError
from node.commands.terminal.output import print_item, print_items, print_result, print_warnings

Name = Annotated[str, Parameter(name="node", help="The node: its name, its id, or a unique prefix of the id.")]


def print_api_token(*, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Print the token of the API, for other programs. It works on all nodes of the mesh.

    For example, to use it with curl:

        collect token api > api.token
    """
    connection = resolve_endpoint(endpoint)
    api_token = connection.token or next(filter(None, map(tokens.find_token, connection.urls)), None)
    if api_token is None:
        raise CommandError(
            f"no token for {', '.join(connection.urls)}: run this as the user of a node that runs on this host, or "
            "copy api.token from its data directory and name it with --token-file"
        )
    print(api_token)


def create_join_token(
    *,
    expires: Annotated[str, Parameter(help='When it expires, such as "10m" or "1d"; at most 30d.')] = "1h",
    uses: Annotated[int, Parameter(help="How many nodes can join with it; at most 100.")] = 1,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Create a one-time token, and print the command that starts a new node with it.

    For example:

        collect token join --expires 1d --uses 3
    """
    issued = call_mesh(endpoint, lambda client: client.create_join_token(expires=expires, uses=uses))
    print_warnings(issued.warnings)
    if output == "table":
        print(issued.command)
        nodes = "one node" if issued.uses == 1 else f"{issued.uses} nodes"
        print(f"token {issued.id}: for {nodes}, until {issued.expires_at}", file=sys.stderr)
    else:
        print_result(issued, [{**_build_token_row(issued), "command": issued.command}], output)


def list_tokens(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the one-time tokens: open, used, expired and withdrawn.

    For example:

        collect token list
    """
    print_items(call_mesh(endpoint, AsyncClient.list_join_tokens), _build_token_row, output)


def withdraw_join_token(
    token: Annotated[str, Parameter(name="token", help="The id of the token; `collect token list` shows it.")],
    *,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Withdraw a one-time token. Nodes that joined with it stay.

    For example:

        collect token withdraw 4f1c
    """
    withdrawn = call_mesh(endpoint, lambda client: client.withdraw_join_token(token))
    print_item(withdrawn, _build_token_row, output)
    print_warnings(withdrawn.warnings)


def rotate_key(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Replace the key of the mesh. Nodes stay; old key files and tokens stop working.

    For example:

        collect token rotate
    """
    key = call_mesh(endpoint, AsyncClient.rotate_key)
    print_result(key, [{"mesh": key.mesh, "generation": key.generation}], output)
    print_warnings(key.warnings)


def revoke_node(
    node: Name,
    *,
    keep_key: Annotated[Flag, Parameter(help="Do not rotate the key.")] = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Shut a node out of the mesh, for example a stolen one.

    The key of the mesh is rotated too, because the node knows it. For example:

        collect token revoke-node berlin
    """
    revocation = call_mesh(endpoint, lambda client: client.revoke_node(node, keep_key=keep_key))
    print_item(revocation, _build_revocation_row, output)
    print_warnings(revocation.warnings)


def readmit_node(node: Name, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Let a node back in that was shut out.

    For example:

        collect token readmit-node berlin
    """
    revocation = call_mesh(endpoint, lambda client: client.readmit_node(node))
    print_item(revocation, _build_revocation_row, output)
    print_warnings(revocation.warnings)


def list_revoked_nodes(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the nodes that are shut out.

    For example:

        collect token revoked
    """
    print_items(call_mesh(endpoint, AsyncClient.list_revoked_nodes), _build_revocation_row, output)


def _build_token_row(token: JoinToken) -> dict[str, Any]:
    return {
        "id": token.id,
        "state": token.state,
        "used": len(token.used),
        "uses": token.uses,
        "expires": token.expires_at,
        "issued_by": token.issued_by,
    }


def _build_revocation_row(revocation: Revocation) -> dict[str, Any]:
    return {
        "id": revocation.node,
        "name": revocation.name,
        "revoked": revocation.revoked,
        "key_generation": revocation.generation,
    }

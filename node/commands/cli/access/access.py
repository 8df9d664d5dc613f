"""The commands for access tokens: create, list and revoke them."""

import sys
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.schema.access import AccessToken, Role
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Output, call_mesh
from node.commands.terminal.output import print_items, print_result, print_warnings


def create_token(
    name: Annotated[str, Parameter(name="name", help="Who or what uses the token.")],
    *,
    role: Annotated[Role, Parameter(help="viewer reads, operator also changes tasks, admin may do everything.")],
    tenant: Annotated[str | None, Parameter(help="The token sees and changes only this tenant.")] = None,
    expires: Annotated[
        str | None, Parameter(help='How long it is valid, such as "30d". Without it, until you revoke it.')
    ] = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Create an access token, and print it. Nobody can show it again.

    It expires no later than the token with which you create it.

    For example:

        collect access create grafana --role viewer
        collect access create deploy --role operator --expires 30d > deploy.token
        collect access create anna --role admin --tenant sales
    """
    created = call_mesh(
        endpoint, lambda client: client.create_access_token(name, role=role, expires=expires, tenant=tenant)
    )
    print_warnings(created.warnings)
    if output == "table":
        print(created.token)
        where = f" of the tenant {created.tenant}" if created.tenant else ""
        print(f"{created.name}: {created.role}{where}, expires: {created.expires_at or 'never'}", file=sys.stderr)
    else:
        print_result(created, [{**_build_token_row(created), "token": created.token}], output)


def list_tokens(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the access tokens, with their last use. The tokens themselves are never shown.

    For example:

        collect access list
    """
    print_items(call_mesh(endpoint, AsyncClient.list_access_tokens), _build_token_row, output)


def revoke_token(
    name: Annotated[str, Parameter(name="name", help="The name or id; `collect access list` shows them.")],
    *,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Revoke an access token. All nodes refuse it within a second.

    For example:

        collect access revoke deploy
    """
    revoked = call_mesh(endpoint, lambda client: client.revoke_access_token(name))
    print_items(revoked, _build_token_row, output)
    print_warnings(revoked[0].warnings)


def _build_token_row(token: AccessToken) -> dict[str, Any]:
    return {
        "name": token.name,
        "id": token.id,
        "role": token.role,
        "state": token.state,
        "expires": token.expires_at or "never",
        "last_used": token.last_used_at or "never",
        "tenant": token.tenant,
    }

"""The commands for resources: see the limits and their use, take a permit, and give it back."""

import time
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.schema.cluster import Allocation, ResourceUse
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Output, call_mesh, parse_duration_flag
from node.commands.terminal.output import print_items
from node.spec.units import format_duration

Key = Annotated[str, Parameter(name="key", help="The rate_key of the external system.")]
Holder = Annotated[str, Parameter(name="holder", help="Your name for the permit.")]
Tenant = Annotated[str | None, Parameter(help="The tenant of the key.")]


def list_resources(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Show the limits of nodes, tenants, tasks and external systems, and their use. `collect config set` sets them.

    For example:

        collect resources
    """
    print_items(call_mesh(endpoint, AsyncClient.list_resources), _build_usage_row, output)


def allocate_permit(
    key: Key,
    holder: Holder,
    /,
    *,
    ttl: str = "1m",
    wait: str = "1m",
    tenant: Tenant = None,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Take a permit of an external system for your own program, or renew it. Tasks then have one permit fewer.

    For example:

        collect resources allocate shop my-export --ttl 10m

    Args:
        ttl: How long to hold the permit, from 1s to 1d.
        wait: How long to wait for it.
    """
    end = time.monotonic() + parse_duration_flag("--wait", wait)
    ttl_seconds = parse_duration_flag("--ttl", ttl)

    async def request_permit(client: AsyncClient) -> Allocation:
        while True:
            try:
                return await client.acquire_permit(key, holder, ttl=ttl_seconds, tenant=tenant)
            except ProblemError as error:
                if error.problem.status != 409 or time.monotonic() > end:
                    raise

    seconds = call_mesh(endpoint, request_permit).expires_in
    outcome = f"holds a permit for {format_duration(seconds)}" if seconds else "may send one request"
    print(f"{key}: {holder} {outcome}")


def release_permit(
    key: Key, holder: Holder, /, *, tenant: Tenant = None, endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """Give a permit back before it expires.

    For example:

        collect resources release shop my-export
    """
    call_mesh(endpoint, lambda client: client.release_permit(key, holder, tenant=tenant))
    print(f"{key}: {holder} holds no permit now")


def _build_usage_row(use: ResourceUse) -> dict[str, Any]:
    return {
        "setting": use.setting,
        "node": use.node,
        "used": _format_resource_amount(use, use.used),
        "limit": _format_resource_amount(use, use.limit),
        "waiting": use.waiting,
        "holders": ", ".join(use.holders) or None,
        "backlog": use.backlog,
    }


def _format_resource_amount(use: ResourceUse, amount: float) -> str:
    if use.resource == "memory":
        return f"{amount / 2**20:,.0f} MiB"
    return f"{amount:g}/s" if use.resource == "rate" else f"{amount:,.0f}"

"""The commands for tenants: create, list, show, change, pause and delete them."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.plurals import format_count
from collect_node.schema.access import GRANTS, QUOTAS, Tenant, TenantPolicy
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Output, Yes, call_mesh, send_confirmed
from node.commands.terminal.failures import UsageError
from node.commands.terminal.inputs import parse_value
from node.commands.terminal.output import format_pairs, print_item, print_items, print_warning, print_warnings
from node.spec.tenant_grants import get_tenant_folder

KEYS = TenantPolicy.__struct_fields__
Name = Annotated[str, Parameter(name="name", help="The name of the tenant.")]
Change = Annotated[str, Parameter(name="key=value", help=f"The keys: {', '.join(KEYS)}.")]


def create_tenant(
    name: Name, /, *changes: Change, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """Create a tenant. Its new tasks use only its own folder, its own secrets and public addresses.

    For example:

        collect tenant create sales weight=3 tasks=1000 bytes_per_day=50GB
    """
    policy = _parse_policy(changes, TenantPolicy)
    _print_tenant(call_mesh(endpoint, lambda client: client.create_tenant(name, policy)), output)


def change_tenant(
    name: Name, /, *changes: Change, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """Change what a tenant may use. `none` removes a quota or empties a list, and `+=` adds to a list.

    For example:

        collect tenant set sales running=8 submit_rate=50/s tasks=none
        collect tenant set sales roots=crm,exports networks+=10.1.0.0/16
    """
    if not changes:
        raise UsageError(f"name at least one change, such as: collect tenant set {name} weight=3")
    policy = _parse_policy(changes, lambda: call_mesh(endpoint, lambda client: client.get_tenant(name)).policy)
    _print_tenant(call_mesh(endpoint, lambda client: client.update_tenant(name, policy)), output)


def show_tenant(name: Name, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Show what a tenant may use, and what it uses.

    For example:

        collect tenant show sales
    """
    _print_tenant(call_mesh(endpoint, lambda client: client.get_tenant(name)), output)


def list_tenants(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the tenants, with their quotas and their use.

    For example:

        collect tenant list
    """
    print_items(call_mesh(endpoint, AsyncClient.list_tenants), _build_tenant_row, output)


def pause_tenant(name: Name, *, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Pause all tasks of a tenant, including those that it submits later.

    For example:

        collect tenant pause sales
    """
    count = call_mesh(endpoint, lambda client: client.control_tenant(name, "pause", on_warning=print_warning))
    print(f"{name}: paused, with {format_count(count, 'task')}")


def resume_tenant(name: Name, *, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Resume a paused tenant. Tasks that were paused separately stay paused.

    For example:

        collect tenant resume sales
    """
    count = call_mesh(endpoint, lambda client: client.control_tenant(name, "resume", on_warning=print_warning))
    print(f"{name}: resumed, with {format_count(count, 'task')}")


def delete_tenant(name: Name, *, yes: Yes = False, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Delete a tenant that has no tasks, with its tokens, sites, secrets and connections. Its files are moved aside.

    For example:

        collect tenant delete sales --yes
    """
    deleted = call_mesh(endpoint, lambda client: send_confirmed(partial(client.delete_tenant, name), yes=yes))
    print(f"{deleted.name}: deleted")
    print_warnings(deleted.warnings)


def _parse_policy(changes: tuple[str, ...], current: Callable[[], TenantPolicy]) -> dict[str, Any]:
    """Parse `key=value` arguments. `current` is called only for `key+=value`, which adds to a list."""
    policy: dict[str, Any] = {}
    for text in changes:
        key, _, value = text.partition("=")
        if value and key.endswith("+") and (key[:-1] in GRANTS):
            key = key[:-1]
            policy[key] = sorted({*(policy.get(key) or getattr(current(), key)), *value.split(",")})
        elif not value or key not in KEYS:
            raise UsageError(f"{text!r}: write key=value, with one of the keys {', '.join(KEYS)}")
        elif value == "none":
            policy[key] = None
        else:
            policy[key] = value.split(",") if key in GRANTS else parse_value(value)
    return policy


def _print_tenant(tenant: Tenant, output: Output) -> None:
    if output == "table":
        folder = None if tenant.name == "default" else get_tenant_folder(tenant.name)
        grants = {key: ", ".join(getattr(tenant.policy, key)) or None for key in GRANTS}
        held = f"paused; `collect tenant resume {tenant.name}` ends that" if tenant.paused else tenant.held
        print(
            format_pairs(
                {
                    **_build_tenant_row(tenant),
                    "max_secrets": tenant.policy.max_secrets,
                    "folder": folder,
                    **grants,
                    "held": held,
                }
            )
        )
    else:
        print_item(tenant, _build_tenant_row, output)
    print_warnings(tenant.warnings)


def _build_tenant_row(tenant: Tenant) -> dict[str, Any]:
    return {
        "name": tenant.name,
        "weight": f"{tenant.policy.weight:g}",
        **{quota: _format_usage(tenant, quota) for quota in QUOTAS},
    }


def _format_usage(tenant: Tenant, quota: str) -> str | None:
    used = tenant.used.get(quota)
    limit = getattr(tenant.policy, quota)
    if quota == "submit_rate":
        return None if limit is None else f"{limit:g}/s"
    return " of ".join(f"{number:,}" for number in (used, limit) if number is not None) or None

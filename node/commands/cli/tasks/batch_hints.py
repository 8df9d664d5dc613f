"""Names the right command if the user gives the name of a batch in place of a task."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from collect_node import AsyncClient, ProblemError, Unreachable
from node.commands.cli.session import Endpoint, call_mesh
from node.commands.terminal.failures import NotFoundError


def format_tenant_option(tenant: str | None) -> str:
    return "" if tenant in (None, "default") else f" --tenant {tenant}"


async def fetch_batch_hint(client: AsyncClient, refs: Sequence[str], command: str, *, tenant: str | None) -> str:
    """Return a line to append to the error about an unknown task if one of `refs` names a batch; otherwise "".

    `command`: the words after `collect` that do the same for a batch, with {} for its name.
    """
    for ref in refs:
        try:
            status = await client.get_batch(ref, tenant=tenant)
        except (ProblemError, Unreachable):
            continue
        if status.total:  # while a node is silent, even an unknown batch has a status
            return f"\n  {ref} is a batch; use `collect {command.format(ref)}{format_tenant_option(tenant)}`"
    return ""


@contextmanager
def hint_at_batch(refs: Sequence[str], command: str, *, tenant: str | None, endpoint: Endpoint) -> Iterator[None]:
    """Append the line of `fetch_batch_hint` to a NotFoundError of the block."""
    try:
        yield
    except NotFoundError as error:
        hint = call_mesh(endpoint, lambda client: fetch_batch_hint(client, refs, command, tenant=tenant))
        raise NotFoundError(f"{error}{hint}") from None

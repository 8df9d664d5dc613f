"""`collect cluster drain`: moves all work and data away from a node, and forgets a node that will not return."""

import asyncio
from contextlib import closing
from time import monotonic
from typing import Annotated

from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.client.runs import POLL_INTERVAL, RESPONSE_TIMEOUT
from collect_node.plurals import format_count
from collect_node.schema.cluster import DrainProgress, Node, NodeDependents
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, call_mesh
from node.commands.cli.tasks.watch import REPRINT_INTERVAL, can_draw_bars, start_progress
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text


def drain_node(
    ref: Annotated[str, Parameter(name="node")],
    /,
    *,
    cancel: Flag = False,
    forget: Flag = False,
    wait: bool = True,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Move all work and data away from a node, so that you can stop it.

    The node takes no more work and hands over its slots. It keeps its copies until other nodes have them on
    disk. It stays drained when it restarts. Tasks that need its files or secrets are listed. For example:

        collect cluster drain berlin
        collect cluster drain berlin --cancel

    Args:
        ref: The node: its name, its id, or a unique prefix of the id.
        cancel: Stop draining the node; it gets its slots back.
        forget: Give up on a dead node that will not return. Other nodes replace its copies now instead of after
            ten minutes, and locks no longer count it as a voter. If you forget two nodes together, a lock that is
            still held may be granted again.
        wait: Show progress until the node is empty.
    """
    if cancel and forget:
        raise UsageError("use --cancel or --forget, but not both")
    if forget:
        node = call_mesh(endpoint, lambda client: client.forget_node(ref))
        print(f"node {sanitize_text(node.name)} ({node.id}) is forgotten; if it returns, it joins as a new node")
    elif cancel:
        node = call_mesh(endpoint, lambda client: client.drain_node(ref, cancel=True))
        print(f"node {sanitize_text(node.name)} is no longer drained and gets its slots back")
    elif wait:
        call_mesh(endpoint, lambda client: _drain_node_and_wait(client, ref))
    else:
        node = call_mesh(endpoint, lambda client: client.drain_node(ref))
        print(f"node {sanitize_text(node.name)} is being drained; run `collect cluster` to see its progress")
        _print_dependents(call_mesh(endpoint, lambda client: _fetch_dependents(client, node)))


async def _drain_node_and_wait(client: AsyncClient, ref: str) -> None:
    node = await client.drain_node(ref)
    with closing(DrainBar() if can_draw_bars() else DrainLines()) as display:
        await _wait_until_node_empty(client, node, display)
    dependents = await _fetch_dependents(client, node)
    if dependents.tasks or dependents.partial:
        print(f"node {sanitize_text(node.name)} is drained: other nodes hold the state of all tasks")
        _print_dependents(dependents)
    else:
        print(f"node {sanitize_text(node.name)} is empty: other nodes hold all its data, and it is safe to stop")


async def _fetch_dependents(client: AsyncClient, node: Node) -> NodeDependents:
    try:
        return await client.list_node_dependents(node.id)
    except ProblemError:  # the drain itself has succeeded
        return NodeDependents(tasks=[], partial=True)


def _print_dependents(dependents: NodeDependents) -> None:
    if dependents.tasks:
        print(f"{format_count(len(dependents.tasks), 'task')} cannot run without this node:")
        for task in dependents.tasks:
            tenant = "" if task.tenant == "default" else f" (tenant {task.tenant})"
            print(sanitize_text(f"  {task.name or task.id}{tenant}: {', '.join(task.needs)}"))
        print("before you remove it for good, save its files, give other nodes its secrets, and change placements")
    if dependents.partial:
        print("not all tasks could be checked; some may need the files or secrets of this node")


async def _wait_until_node_empty(client: AsyncClient, node: Node, display: "DrainBar | DrainLines") -> None:
    """Show the progress of a drain until it is done. Raises CommandError if the node disappears or the drain stops."""
    last_answer = monotonic()
    while node.drain is None or not node.drain.done:
        if node.drain is not None:  # it is None if the node has not answered
            last_answer = monotonic()
            display.update(sanitize_text(node.name), node.drain)
            if node.drain.problem:
                raise CommandError(
                    f"node {node.name} is not empty: {node.drain.problem}; the drain continues once that is solved"
                )
        elif monotonic() - last_answer > RESPONSE_TIMEOUT:
            raise CommandError(f"node {node.name} does not report its progress; the drain continues if it is alive")

        await asyncio.sleep(POLL_INTERVAL)
        current = next((member for member in (await client.get_cluster()).nodes if member.id == node.id), None)
        if current is None or current.state not in ("alive", "suspect"):
            state = current.state if current else "gone"
            raise CommandError(
                f"node {node.name} is {state} and was not empty yet; start it again to continue the drain"
            )
        if not current.draining and current.drain is None and monotonic() - last_answer > REPRINT_INTERVAL:
            raise CommandError(f"the drain of node {node.name} was cancelled")
        node = current

    display.update(sanitize_text(node.name), node.drain)


def compute_drain_progress(drain: DrainProgress) -> float:
    """Return the progress from 0 to 1. Copies and slots count equally; it is 1 only when the node can be stopped."""
    if not drain.total:
        return 1.0 if drain.done else 0.0
    left = (drain.copies + drain.slots) / (2 * drain.total)
    return min(1.0 if drain.done else 0.99, max(0.0, 1.0 - left))


def format_remaining_work(drain: DrainProgress) -> str:
    parts = [
        f"{format_count(drain.slots, 'slot')} to hand over",
        f"{drain.copies:,} of {format_count(drain.total, 'copy', 'copies')} not yet on other nodes",
        f"{format_count(drain.running, 'job')} running",
    ]
    if drain.voting:
        parts.append("locks still count it as a voter")
    if drain.waits_for:
        names = ", ".join(sanitize_text(name) for name in drain.waits_for)
        parts.append(f"waits for dead nodes: {names} (if one will not return: collect cluster drain NAME --forget)")
    if drain.waits_for_regions:
        parts.append(f"waits for regions that cannot be reached: {sanitize_text(', '.join(drain.waits_for_regions))}")
    return "  ".join(parts)


class DrainLines:
    """Without a terminal: prints a line when something changed."""

    def __init__(self) -> None:
        self.printed = ""
        self.printed_at = 0.0

    def update(self, name: str, drain: DrainProgress) -> None:
        text = f"{name}  {compute_drain_progress(drain):.0%}  {format_remaining_work(drain)}"
        if text != self.printed or monotonic() - self.printed_at >= REPRINT_INTERVAL:
            self.printed_at = monotonic()
            self.printed = text
            print(text, flush=True)

    def close(self) -> None:
        """Nothing to do."""


class DrainBar:
    """On a terminal: one progress bar."""

    def __init__(self) -> None:
        self.progress = start_progress("{task.percentage:>3.0f}%")
        self.row = self.progress.add_task("", total=1.0, figures="")

    def update(self, name: str, drain: DrainProgress) -> None:
        self.progress.update(
            self.row,
            description=name,
            completed=compute_drain_progress(drain),
            figures=format_remaining_work(drain),
            refresh=True,
        )

    def close(self) -> None:
        self.progress.stop()

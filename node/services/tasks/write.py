"""Writes the facts of submits and task changes, and acknowledges them once enough disks have them."""

from typing import Any

from node.clock import wall_ms
from node.core import user_facts
from node.core.task_view import TaskReader
from node.core.user_facts import FactOf
from node.problems import refuse
from node.runtime.driver import CoreDriver
from state.ledger import Ledger


class TaskWrites:
    """`check_intake()`: raises Refused while this node takes no writes."""

    def __init__(self, driver: CoreDriver, check_intake: Any) -> None:
        self.core, self.driver, self.check_intake = driver.core, driver, check_intake

    def wish(
        self,
        ledger: Ledger,
        batch: str,
        index: int,
        kind: str,
        key: str,
        arguments: dict[str, Any],
        run: str = "",
    ) -> FactOf:
        return user_facts.wish(
            ledger,
            batch,
            [index],
            kind,
            writer=self.core.writer,
            key=key,
            now_ms=wall_ms(),
            arguments=arguments,
            run=run,
        )

    async def write(self, slot: int, facts: list[FactOf], *, durability: int | None = None) -> int:
        """The number of disks that have the facts. Raises Refused if that is less than `durability`."""
        return require_disks(await self.driver.write(slot, facts, disks=durability or 2), durability)


def require_disks(level: int, durability: int | None) -> int:
    """`level`: the number of disks that have a task. Raises Refused if it is 0, or less than `durability`."""
    if level == 0:
        raise refuse(
            507, "disk", "this node could not write its log; nothing was acknowledged", retry_after=5.0
        )
    if durability and level < durability:
        refused = refuse(
            503,
            "durability",
            f"only {level} of {durability} disks have the task yet. It was accepted and runs. Repeat the request with "
            "the same Idempotency-Key to wait for the other disks, or delete the task",
        )
        refused.problem.state_changed = True
        refused.retry_after = 1.0
        raise refused
    return level


def run_name(kind: str, reader: TaskReader, key: str) -> str:
    """A name that sorts after the names of all runs of the task that this node knows."""
    known = {*reader.facts.runs, *(request.run for request in reader.desired.requests)}
    revision = reader.desired.revision + 1
    return user_facts.run_name(
        kind, reader.entry.tenant, key, now_ms=wall_ms(), revision=revision, known=known
    )

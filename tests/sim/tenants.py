"""I22: what one tenant owns, no other reads or changes.

tests/node/services/tenants checks tokens and routes. This is the part below them:
keys of two tenants that are alike are two tasks, jobs run for the tenant of their task, and a list
of one tenant has its tasks, all of them and no others. HTTP is not in the simulator's reach.
"""

from typing import TYPE_CHECKING

from node.services.tasks.queries.listing import SlotSearch
from node.services.tasks.storage.replicas import ListTasks
from tests.sim.sessions import read_desired
from tests.sim.workload import SECOND_TENANT

if TYPE_CHECKING:
    from tests.sim.world import World


def lists_are_apart(world: "World") -> None:
    """The list of the second tenant, slot by slot, by a replica of each."""
    owned = {task.id: task for task in world.tasks if task.tenant == SECOND_TENANT}
    for slot in world.all_slots:
        node = next(member for member in world.members if member.core.is_slot_holder(slot))
        if slot not in node.core.replicator.ledgers:
            continue
        search = ListTasks(slots=[slot], tenant=SECOND_TENANT, limit=0)
        listed = {str(task.id) for task in SlotSearch(node.index)._iter_matching(search, (-1, "", -1)) if task}
        assert listed <= owned.keys(), f"I22: the list of {SECOND_TENANT} at {node.name} has {listed - owned.keys()}"
        for task in owned.values():
            wishes = read_desired(node, task) if task.slot == slot and task.acked and not task.excused else None
            hidden = wishes is None or wishes.deleted or task.id in listed
            assert hidden, f"I22: the list of {SECOND_TENANT} at {node.name} lacks {task.id}"
        world.hits["list of one tenant"] += bool(listed)

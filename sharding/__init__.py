"""Decides where a task lives: its slot, the replicas of that slot, and the replica that schedules it.

    ids        task ids: region, slot, submission and index
    slots      numbers the slots, and hashes names to them
    placement  ranks the nodes for a slot: its replicas, and one copy in another region
    ownership  picks the steward of a slot. The steward schedules the slot's tasks

Theory. A task hashes to one of the 4096 slots of its home region. Weighted rendezvous hashing ranks the members
for each slot (Thaler and Ravishankar 1998; weights as -w / ln(u), Schindelhauer and Schomaker 2005). The first
R of the ranking, spread over zones, are the slot's replicas. If a member leaves, each of its slots goes to a
member that already holds the data, and nothing else moves.

Regions. The home region is part of the slot number. Replicas are ranked among the members of that region only,
so a change in one region moves nothing in another. In addition the best ranked member of all other regions
keeps an asynchronous copy; no write waits for it. A mesh of one region has no such copy.

All functions are pure. The hashes are the same in all processes and versions. The folder imports `gossip`,
msgspec, xxhash and the standard library.
"""

"""Divides a number of running jobs among the nodes that schedule them.

Every node computes the same portions from the same answers. Answers differ in age, so a node first announces its
portion to the others. It then uses only as much of it as the others have left. While all nodes reach each other, the
sum of the running jobs therefore stays within the quota.
"""

from collections.abc import Sequence


def portions(quota: int, running: Sequence[int], waits: Sequence[bool], *, turn: int) -> list[int]:
    """One portion per node. Nodes without waiting work keep what they run. The others share the rest evenly.

    If no work waits, all share the rest, so that new work starts at once. `turn` decides which node gets the remainder.
    """
    found = [0 if waiting else jobs for jobs, waiting in zip(running, waits, strict=True)]
    takers = [node for node, waiting in enumerate(waits) if waiting] or range(len(waits))
    each, remainder = divmod(max(0, quota - sum(found)), len(takers))
    for place, node in enumerate(takers):
        found[node] += each + ((place + turn) % len(takers) < remainder)
    return found

"""Compares the ledgers of replicas, and lists the messages that one has sent."""

from node.core.protocol import messages
from tests.node.core.harness import CoreHarness


def are_equal(*harnesses: CoreHarness) -> bool:
    hashes = [
        {s: ledger.hash_content() for s, ledger in d.core.replicator.ledgers.items() if ledger.heads} for d in harnesses
    ]
    return all(harness_hashes == hashes[0] for harness_hashes in hashes)


def list_sent(harness: CoreHarness, kind: type[messages.ReplicaMessage]) -> list[messages.ReplicaMessage]:
    return [message for _, message in harness.outbox if isinstance(message, kind)]

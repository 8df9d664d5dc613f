"""`collect cluster verify` checks that the mesh still holds what was written. `--repair` fixes what it can.

- `logs`: reads each record of the log again. A repair rewrites the slots of a damaged file from memory.
- `archives`: reads each row of the archive again. A repair takes a damaged or missing row from another replica.
- `outputs`: compares published files with their manifest. A repair writes the manifest again. The user decides whether
  lost rows are collected again.
- `findings`: compares the replicas of each slot, and puts all differences into words. Replicas with equal heads and
  different content are reported, and never overwritten.
- `verifier`: asks all nodes, and reports line by line. It also has each steward compare its tasks with the mirrors of
  `node.services.external_stores`.

Each request covers a small piece, so a busy node can keep working. If a slot changes during its check, it is
checked again. The report names everything that could not be checked, such as a node that does not answer.
"""

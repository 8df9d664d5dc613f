"""Finds a task in the mesh, and reads and writes it on a replica.

replicas      finds a task, and chooses the replica that answers
store         reads and writes tasks on a replica
watches       tells a coroutine when a task or its run has changed
dead_letters  stores the dead letters of a shard
gaps          stores the gaps of a shard
diff_tasks    keeps the hidden tasks that run these comparisons
"""

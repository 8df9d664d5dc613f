"""The list of changes that have lost against concurrent ones, such as those made on both sides of a network partition.

    service   /v1/conflicts; records what the other modules find
    log       the conflicts as shared records
    view      what a caller may see and dismiss, and the words for it
    settings  the conflicts of settings and tenants
    tasks     the conflicts of edits, commands and names
    tenants   the tasks that a deleted tenant has submitted
    tokens    the tokens that a revoked token has created

Nothing here decides a conflict. Settings merge in `node.security.setting_history`, secrets and connections in
`node.services.secrets.history`, and tasks in `state.merge` and `node.spec.edits`.

A conflict is recorded when a node finds it, and is not derived again for each request. The evidence would not last for
30 days: old revisions are dropped, the next edit of a task clears its lost edits, and only the holder of a secret knows
whether two values were equal. The id of a conflict derives from the change that lost, so all nodes that find it write
the same record.
"""

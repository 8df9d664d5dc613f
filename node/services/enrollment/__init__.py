"""Which nodes may be members: join tokens, the join key, revocations.

routes.py      /v1/join-tokens, /v1/join-key, /v1/nodes/{id}/revoke
admission.py   turns names into ids, and calls `node.membership.enrollment`
"""

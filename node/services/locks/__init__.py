"""Named locks with a fencing token, at /v1/locks.

Only the routes are here. Plugins hold locks too, so the locks themselves are in `node.runtime.locks`.
"""

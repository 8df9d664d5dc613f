"""Streams the changes of tasks and nodes as server-sent events.

routes.py   /v1/events
events.py   joins the events of all nodes into one stream

Each node publishes its own events to `node.runtime.events`.
"""

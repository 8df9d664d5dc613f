"""The public package of collect-node. Everything in it is documented and stable; the other packages are internal.

    from collect_node import Client               # submit and control tasks through the HTTP API
    from collect_node.schema.tasks import Task    # the data that the API takes and returns
    from collect_node.plugin import Source, Sink  # write a plugin

It imports none of the other packages of the project, so it can be installed alone, as `collect-node-client`.
"""

import importlib
from typing import TYPE_CHECKING

__all__ = ["Client", "ProblemError", "Unreachable"]

if TYPE_CHECKING:
    from collect_node.client.client import Client
    from collect_node.client.connection import ProblemError, Unreachable
else:

    def __getattr__(name: str) -> type:
        """Import the client on first use, so that a worker, which needs only the plugin contract, starts quickly."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = "client" if name == "Client" else "connection"
        return getattr(importlib.import_module(f"collect_node.client.{module}"), name)

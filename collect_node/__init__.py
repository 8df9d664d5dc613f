"""The public package of collect-node. All but `platform` and `_plugin` is stable; the other packages are internal.

    from collect_node import copy, read           # copy or read data, without a node
    from collect_node import Client, AsyncClient  # submit, run and control tasks on a mesh
    from collect_node.schema.tasks import Task    # the data that the API takes and returns
    from collect_node.plugin import Source, Sink  # write a plugin

It imports none of the other packages of the project, so it can be installed alone, as `collect-node-client`.
"""

import importlib
from typing import TYPE_CHECKING

__all__ = [
    "ArrowStream",
    "AsyncClient",
    "Client",
    "ClientError",
    "CopyFailed",
    "CopyResult",
    "InvalidInput",
    "NotInstalled",
    "ProblemError",
    "RunFailed",
    "RunResult",
    "Unconfirmed",
    "Unreachable",
    "WaitTimeout",
    "copy",
    "read",
]

if TYPE_CHECKING:
    from collect_node.client.arrow_stream import ArrowStream
    from collect_node.client.blocking import Client
    from collect_node.client.client import AsyncClient
    from collect_node.client.copying import copy, read
    from collect_node.client.errors import (
        ClientError,
        CopyFailed,
        InvalidInput,
        NotInstalled,
        ProblemError,
        RunFailed,
        Unconfirmed,
        Unreachable,
        WaitTimeout,
    )
    from collect_node.schema.copy import CopyResult
    from collect_node.schema.results import RunResult
else:
    _MODULES = {
        "AsyncClient": "client.client",
        "Client": "client.blocking",
        "RunResult": "schema.results",
        "CopyResult": "schema.copy",
        "ArrowStream": "client.arrow_stream",
        "copy": "client.copying",
        "read": "client.copying",
    }

    def __getattr__(name: str) -> object:
        """Import the client on first use, so that a worker, which needs only the plugin contract, starts quickly."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"collect_node.{_MODULES.get(name, 'client.errors')}"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__all__]

"""The option `proxy`, which all sources that read from a web server have.

The node gives such a source an HTTP session that connects only to that proxy; see `plugins.http.connector`.
"""

from typing import Annotated

from collect_node._plugin.options import about

ProxyName = Annotated[str, about("The proxy connection for all requests.", "office")]

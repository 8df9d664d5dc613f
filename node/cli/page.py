"""`collect open`: shows the web page of the mesh in the browser of the user."""

import html
import os
import sys
import webbrowser
from typing import TYPE_CHECKING

from collect_node.client.tokens import get_token_folder
from node.cli.failures import OK
from node.cli.session import DEFAULT, Endpoint, call
from state.storage.durable import replace_file

if TYPE_CHECKING:
    from collect_node import Client


def open_page(*, endpoint: Endpoint = DEFAULT) -> int:
    """Open the web page of the mesh in your browser, signed in.

    It also prints the link, in case the browser does not open. The link works once, within two minutes.

    For example:

        collect open
    """
    link = call(endpoint, _link)
    print(link)
    show(link)
    return OK


async def _link(client: "Client") -> str:
    code = await client.create_session_code()
    return f"{client.url}/#code={code.code}"


def show(link: str) -> None:
    """Open the link via a file that only this user can read, because other users can see a browser's arguments."""
    if sys.platform == "linux" and not (os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")):
        return
    file = get_token_folder() / "open.html"
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_file(file, f'<meta http-equiv="refresh" content="0;url={html.escape(link)}">'.encode())
    webbrowser.open(file.as_uri())

"""The commands that use the browser: login, logout and open.

After a sign-in, the browser brings the code back to a port on loopback (RFC 8252).
"""

import asyncio
import html
import os
import socket
import sys
import webbrowser
from collections.abc import Mapping

from collect_node import Client
from collect_node.client.tokens import get_login_file, get_token_folder
from collect_node.schema.access import CreatedAccessToken, LoginCode
from node.cli.contexts import target
from node.cli.failures import Failure, clean
from node.cli.session import DEFAULT, Endpoint, call
from state.storage.durable import replace_file

WAIT = 300.0
"""Seconds that the user has to sign in."""


def login(*, port: int = 8750, endpoint: Endpoint = DEFAULT) -> None:
    """Sign in with your browser, at the OpenID Connect provider of the mesh. Later commands use that sign-in.

    For example:

        collect login --url https://collect.example.com:8700

    Args:
        port: The provider sends your browser back to this port of 127.0.0.1.
    """
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except (OSError, OverflowError) as error:
        raise Failure(f"cannot listen on port {port}: {error}; choose another with --port") from None
    with listener:
        made = call(endpoint, lambda client: _sign_in(client, listener))
    try:
        for file in map(get_login_file, target(endpoint.url, None, endpoint.context).urls):
            file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            replace_file(file, made.token.encode())
    except OSError as error:
        raise Failure(f"cannot keep the token: {error}; set XDG_STATE_HOME to another folder") from None
    print(clean(f"signed in as {made.name}: {made.role} of {made.tenant or 'the mesh'}, until {made.expires_at}"))


def logout(*, endpoint: Endpoint = DEFAULT) -> None:
    """Remove the token of `collect login` from this computer.

    For example:

        collect logout
    """
    for url in target(endpoint.url, None, endpoint.context).urls:
        get_login_file(url).unlink(missing_ok=True)


async def _sign_in(client: Client, listener: socket.socket) -> CreatedAccessToken:
    back = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    start = await client.start_login(back)
    print(f"sign in at {clean(start.url)}", file=sys.stderr)
    show(start.url)
    answer = await _redirected(listener, start.state)
    if "code" not in answer:
        raise Failure(clean(f"the provider refused: {answer.get('error_description') or answer.get('error')}"))
    return await client.finish_login(LoginCode(code=answer["code"], verifier=start.verifier, redirect_uri=back))


async def _redirected(listener: socket.socket, state: str) -> Mapping[str, str]:
    """The parameters with which the browser comes back."""
    from aiohttp import web

    answers: asyncio.Queue[Mapping[str, str]] = asyncio.Queue()

    async def receive(request: web.BaseRequest) -> web.Response:
        if request.query.get("state") != state:
            return web.Response(status=400, text="This is not the sign-in that `collect login` waits for.")
        answers.put_nowait(request.query)
        return web.Response(text="Close this page, and go back to your terminal.")

    runner = web.ServerRunner(web.Server(receive), shutdown_timeout=1)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        return await asyncio.wait_for(answers.get(), WAIT)
    except TimeoutError:
        raise Failure(f"nobody signed in within {WAIT:g} s; run `collect login` again") from None
    finally:
        await runner.cleanup()


def open_page(*, endpoint: Endpoint = DEFAULT) -> None:
    """Open the web page of the mesh in your browser, signed in.

    It also prints the link, in case the browser does not open. The link works once, within two minutes.

    For example:

        collect open
    """
    link = call(endpoint, _link)
    print(link)
    show(link)


async def _link(client: Client) -> str:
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

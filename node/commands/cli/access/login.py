"""The commands that use the browser: login, logout and open.

After a sign-in, the browser brings the code back to a port on loopback (RFC 8252).
"""

import asyncio
import html
import socket
import sys
import webbrowser
from collections.abc import Mapping

from collect_node import AsyncClient
from collect_node.client.contexts import resolve_target
from collect_node.client.tokens import get_login_file, get_token_folder
from collect_node.platform.terminal import has_display
from collect_node.schema.access import CreatedAccessToken, LoginCode
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, call_mesh
from node.commands.terminal.failures import CommandError, sanitize_text
from state.storage.durable import replace_file

LOGIN_TIMEOUT = 300.0
"""Seconds that the user has to sign in."""


def log_in(*, port: int = 8750, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Sign in with your browser, at the OpenID Connect provider of the mesh. Later commands use that sign-in.

    For example:

        collect access login --url https://collect.example.com:8700

    Args:
        port: The provider sends your browser back to this port of 127.0.0.1.
    """
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except (OSError, OverflowError) as error:
        raise CommandError(f"cannot listen on port {port}: {error}; choose another with --port") from None
    with listener:
        created = call_mesh(endpoint, lambda client: _sign_in(client, listener))
    try:
        for file in map(get_login_file, resolve_target(endpoint.url, None, endpoint.context).urls):
            file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            replace_file(file, created.token.encode())
    except OSError as error:
        raise CommandError(f"cannot keep the token: {error}; set XDG_STATE_HOME to another folder") from None
    role = f"{created.role} of {created.tenant or 'the mesh'}"
    print(sanitize_text(f"signed in as {created.name}: {role}, until {created.expires_at}"))


def log_out(*, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Remove the token of `collect access login` from this computer.

    For example:

        collect access logout
    """
    for url in resolve_target(endpoint.url, None, endpoint.context).urls:
        get_login_file(url).unlink(missing_ok=True)


async def _sign_in(client: AsyncClient, listener: socket.socket) -> CreatedAccessToken:
    redirect_uri = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    start = await client.start_login(redirect_uri)
    print(f"sign in at {sanitize_text(start.url)}", file=sys.stderr)
    open_in_browser(start.url)
    answer = await _await_redirect(listener, start.state)
    if "code" not in answer:
        reason = answer.get("error_description") or answer.get("error")
        raise CommandError(sanitize_text(f"the provider refused: {reason}"))
    return await client.finish_login(LoginCode(code=answer["code"], verifier=start.verifier, redirect_uri=redirect_uri))


async def _await_redirect(listener: socket.socket, state: str) -> Mapping[str, str]:
    """Wait for the browser's redirect, and return its query parameters."""
    from aiohttp import web

    answers: asyncio.Queue[Mapping[str, str]] = asyncio.Queue()

    async def handle_redirect(request: web.BaseRequest) -> web.Response:
        if request.query.get("state") != state:
            return web.Response(status=400, text="This is not the sign-in that `collect access login` waits for.")
        answers.put_nowait(request.query)
        return web.Response(text="Close this page, and go back to your terminal.")

    runner = web.ServerRunner(web.Server(handle_redirect), shutdown_timeout=1)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        async with asyncio.timeout(LOGIN_TIMEOUT):
            return await answers.get()
    except TimeoutError:
        raise CommandError(f"nobody signed in within {LOGIN_TIMEOUT:g} s; run `collect access login` again") from None
    finally:
        await runner.cleanup()


def open_page(*, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Open the web page of the mesh in your browser, signed in.

    It also prints the link, in case the browser does not open. The link works once, within two minutes.

    For example:

        collect open
    """
    link = call_mesh(endpoint, _create_login_link)
    print(link)
    open_in_browser(link)


async def _create_login_link(client: AsyncClient) -> str:
    code = await client.create_session_code()
    return f"{client.url}/#code={code.code}"


def open_in_browser(link: str) -> None:
    """Open the link via a file that only this user can read, because other users can see a browser's arguments."""
    if not has_display():
        return
    file = get_token_folder() / "open.html"
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_file(file, f'<meta http-equiv="refresh" content="0;url={html.escape(link)}">'.encode())
    webbrowser.open(file.as_uri())

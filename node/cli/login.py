"""`collect login` and `collect logout`. The browser brings the code back to a port on loopback (RFC 8252)."""

import asyncio
import socket
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from collect_node.client.tokens import get_login_file
from collect_node.schema.access import CreatedAccessToken, LoginCode, LoginStart
from node.cli.contexts import target
from node.cli.failures import OK, Failure, clean
from node.cli.page import show
from node.cli.session import DEFAULT, Endpoint, call
from state.storage.durable import replace_file

if TYPE_CHECKING:
    from collect_node import Client

WAIT = 300.0
"""Seconds that the user has to sign in."""


def login(*, port: int = 8750, endpoint: Endpoint = DEFAULT) -> int:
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
    print(
        clean(
            f"signed in as {made.name}: {made.role} of {made.tenant or 'the mesh'}, until {made.expires_at}"
        )
    )
    return OK


def logout(*, endpoint: Endpoint = DEFAULT) -> int:
    """Remove the token of `collect login` from this computer.

    For example:

        collect logout
    """
    for url in target(endpoint.url, None, endpoint.context).urls:
        get_login_file(url).unlink(missing_ok=True)
    return OK


async def _sign_in(client: "Client", listener: socket.socket) -> CreatedAccessToken:
    back = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    start = await client.request("GET", "/v1/login/start", LoginStart, query={"redirect_uri": back})
    print(f"sign in at {clean(start.url)}", file=sys.stderr)
    show(start.url)
    answer = await _redirected(listener, start.state)
    if "code" not in answer:
        raise Failure(
            clean(f"the provider refused: {answer.get('error_description') or answer.get('error')}")
        )
    body = msgspec.json.encode(LoginCode(code=answer["code"], verifier=start.verifier, redirect_uri=back))
    return await client.request("POST", "/v1/login", CreatedAccessToken, body=body)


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

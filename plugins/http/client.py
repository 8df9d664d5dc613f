"""Sends the requests of one plugin instance: authenticates them and respects the rate limit."""

import re
from collections.abc import Callable

from yarl import URL

from collect_node.plugin import Permanent, PluginContext
from plugins.http import cached
from plugins.http.echo import EchoFilter
from plugins.http.fetch import Answer, Request, fetch, limit_size
from plugins.http.session import permitted
from plugins.http.sign_in import Auth, Grant, session_of
from plugins.masking import mask_text

_PLAIN_PATH = re.compile(r"[\w.:-]*")


class Client:
    def __init__(self, context: PluginContext, auth: Auth | None) -> None:
        self._context = context
        self._auth, self._echoes = auth, EchoFilter(context)
        self._session = None if auth is None else session_of(auth, context)

    async def ask(self, request: Callable[[Grant | None], Request]) -> Answer:
        """Build the request from the current grant and send it. After a 401, sign in again and retry once."""
        session, cache = self._session, self._context.cache
        grant = None if session is None else await session.grant(self._send_sign_in, cache)
        answer = await self._look_up(request(grant), grant)
        if answer.status != 401 or session is None or not session.renews:
            return answer
        grant = await session.grant(self._send_sign_in, cache, refused=grant)
        return await self._look_up(request(grant), grant)

    async def warm(self, url: URL | None) -> None:
        """Sign in. Unless the node has a proxy, also open a pooled connection to the server of `url`."""
        from plugins.http.connector import preconnect

        context = self._context
        if self._session is not None:
            await self._session.grant(self._send_sign_in, context.cache)
        if url and context.http and not getattr(context.network, "proxy", ""):
            await preconnect(context.http(), url)

    async def keep(self, answer: Answer) -> None:
        """Cache the answer if its request wants that. Call it only when you know that it reports no error."""
        await cached.keep(self._context, answer)

    async def _look_up(self, request: Request, grant: Grant | None) -> Answer:
        send = self._send
        answer = await (send(request) if request.cache is None else cached.ask(self._context, request, send))
        return await self._echoes.mask_answer(
            answer, tokens=grant.credentials if grant else (), user_names=self._list_user_names(request)
        )

    def _list_user_names(self, request: Request) -> list[str]:
        """The user and the client of `auth`, unless the task has also placed them in the request."""
        if self._auth is None or not self._echoes.bound:
            return []
        sent = f"{request.url} {request.headers} {request.body}"
        names = self._echoes.bound & {self._auth.user, self._auth.client_id}
        return [name for name in names if mask_text(sent, frozenset([name])) == sent]

    async def _send_sign_in(self, request: Request) -> Answer:
        """A successful answer is not masked, because the token in it may contain a secret such as the user's name.

        That holds only if the token is taken as it is. An expression could cut a quoted secret into harmless pieces.
        """
        answer = await self._send(request)
        if answer.status < 400 and self._auth is not None and _PLAIN_PATH.fullmatch(self._auth.token_path):
            return answer
        return await self._echoes.mask_answer(answer)

    async def _send(self, request: Request) -> Answer:
        if self._context.http is None:
            raise Permanent("this host offers no HTTP session to plugins", code="network")
        request = limit_size(request, self._context)
        async with permitted(self._context) as answered:
            answer = await fetch(self._context.http(), request, self._context.secrets)
            answered(answer.status)
        self._context.metrics.count("requests")
        return answer

    def now(self) -> float:
        return self._context.clock()

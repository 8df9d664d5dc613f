"""Sends the requests of one plugin instance: authenticates them and respects the rate limit."""

from collections.abc import Awaitable, Callable

from yarl import URL

from plugins.api import Permanent, PluginContext
from plugins.http import cached
from plugins.http.fetch import Answer, Request, fetch
from plugins.http.permit import permitted
from plugins.http.sign_in import Auth, Grant, session_of


class Client:
    def __init__(self, context: PluginContext, auth: Auth | None) -> None:
        self._context = context
        self._session = None if auth is None else session_of(auth, context)

    async def ask(self, request: Callable[[Grant | None], Request]) -> Answer:
        """Build the request from the current grant and send it. After a 401, sign in again and retry once."""
        session, cache = self._session, self._context.cache
        grant = None if session is None else await session.grant(self._send, cache)
        answer = await self._look_up(request(grant))
        if answer.status != 401 or session is None or not session.renews:
            return answer
        return await self._look_up(request(await session.grant(self._send, cache, refused=grant)))

    async def warm(self, url: URL | None) -> None:
        """Sign in. Unless the node has a proxy, also open a pooled connection to the server of `url`."""
        from plugins.http.connector import preconnect

        context = self._context
        if self._session is not None:
            await self._session.grant(self._send, context.cache)
        if url and context.http and not getattr(context.network, "proxy", ""):
            await preconnect(context.http(), url)

    async def keep(self, answer: Answer) -> None:
        """Cache the answer if its request wants that. Call it only when you know that it reports no error."""
        await cached.keep(self._context, answer)

    def _look_up(self, request: Request) -> Awaitable[Answer]:
        return (
            self._send(request) if request.cache is None else cached.ask(self._context, request, self._send)
        )

    async def _send(self, request: Request) -> Answer:
        if self._context.http is None:
            raise Permanent("this host offers no HTTP session to plugins", code="network")
        async with permitted(self._context) as answered:
            answer = await fetch(self._context.http(), request)
            answered(answer.status)
        self._context.metrics.count("requests")
        return answer

    def now(self) -> float:
        return self._context.clock()

"""/ and /page/...: the web page. /docs: the reference of the API. /v1/sessions: browser sign-in.

The page only shows what the API returns, and only runs code from these files: its policy forbids anything else.
"""

from functools import cached_property

from aiohttp import web

from collect_node.schema.access import SessionCode, SessionKey
from collect_node.schema.tasks import Problem
from node.api.context import VERIFIER
from node.api.openapi import build_openapi
from node.api.response import respond_json
from node.api.route import delete, get, post
from node.api.sessions import CODE_TTL, EndSession, SessionStore, ask_issuer, get_cookie_name, read_session_proof
from node.service import Service, ServiceHost
from node.services.page.assets import FILES, MEDIA_TYPES, load_asset
from node.services.page.reference import render_reference

MEDIA = tuple(MEDIA_TYPES.values())
SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class PageService(Service):
    tag = "page"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._sessions = SessionStore(host.core.me)
        self.parts = (self._sessions,)

    @get("/", open=True, strict=False, answer_media=MEDIA)
    async def read_page(self, request: web.Request) -> web.StreamResponse:
        """Get the web page of the mesh."""
        return await self.read_page_file(request, "index.html")

    @get("/page/{file}", open=True, strict=False, answers={200: str, 404: Problem}, answer_media=MEDIA)
    async def read_page_file(self, request: web.Request, file: str) -> web.StreamResponse:
        """Get a file of the web page. These files contain no data of the mesh."""
        if file not in FILES:
            raise web.HTTPNotFound

        asset = load_asset(file)
        headers = SECURITY_HEADERS | {"ETag": f'W/"{asset.etag}"', "Vary": "Accept-Encoding"}
        if any(known.value == asset.etag for known in request.if_none_match or ()):
            return web.Response(status=304, headers=headers)

        body = asset.body
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            body = asset.gzipped
            headers["Content-Encoding"] = "gzip"
        return web.Response(body=body, content_type=asset.media_type, headers=headers)

    @get("/docs", open=True, strict=False, answer_media=("text/html",))
    async def read_docs(self) -> web.StreamResponse:
        """Get the reference of this API as a web page. It contains no data of the mesh."""
        return web.Response(text=self._reference, content_type="text/html", headers=SECURITY_HEADERS)

    @cached_property
    def _reference(self) -> str:
        routes = tuple(route for service in self.host.services for route in service.list_routes())
        return render_reference(build_openapi(routes, self.host.version))

    @post("/v1/sessions/codes", role="viewer", scope="shared", status=201, destroys=False)
    async def create_session_code(self, request: web.Request) -> SessionCode:
        """Create a code that replaces the token for one request. `collect open` uses it.

        Send the code as `Authorization: Code CODE` within two minutes.
        """
        return SessionCode(code=self._sessions.issue_code(request[VERIFIER]), expires_in=CODE_TTL)

    @post("/v1/sessions", role="viewer", scope="shared", answers={201: SessionKey}, destroys=False)
    async def create_session(self, request: web.Request) -> web.Response:
        """Sign a browser in with a cookie. The session expires after 12 hours without use.

        The cookie is valid only together with the key, sent as `X-Collect-Session`. All nodes accept it for as long
        as this node runs.
        """
        cookie, key = self._sessions.open_session(request[VERIFIER])
        answer = respond_json(SessionKey(key=key), status=201)
        name = get_cookie_name(self.host.core.me)
        answer.set_cookie(name, cookie, httponly=True, samesite="Strict", secure=_is_browser_on_https(request))
        return answer

    @delete("/v1/sessions", role="viewer", scope="shared", answers={204: None}, problems=(503,), destroys=False)
    async def delete_session(self, request: web.Request) -> web.Response:
        """End the session of this browser, on all nodes."""
        answer = web.Response(status=204)
        if (proof := read_session_proof(request)) is not None:
            await ask_issuer(self.host.rpc, proof.issuer, EndSession(proof.digest))
            answer.del_cookie(get_cookie_name(proof.issuer))
        return answer


def _is_browser_on_https(request: web.Request) -> bool:
    """Check for TLS, which a load balancer may have terminated. A forged header only restricts its sender's cookie."""
    headers = (request.headers.get(name, "") for name in ("Origin", "X-Forwarded-Proto"))
    return request.secure or any(value.startswith("https") for value in headers)

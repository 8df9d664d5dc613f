"""/ and /page/...: the web page. /v1/sessions: browser sign-in.

The page only shows what the API returns, and only runs code from these files: its policy forbids anything else.
"""

from pathlib import Path

from aiohttp import web

from collect_node.schema.access import SessionCode, SessionKey
from collect_node.schema.tasks import Problem
from node.api.request import Nothing, check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Route
from node.api.sessions import CODE_LIFE, SESSIONS, cookie_name

FILES = {path.name: path for path in Path(__file__).with_name("files").iterdir()}
START = "index.html"
POLICY = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


async def page(request: web.Request) -> web.StreamResponse:
    """The page's files contain no mesh data."""
    path = FILES.get(request.match_info.get("file", START))
    if path is None:
        raise web.HTTPNotFound
    return web.FileResponse(path, headers=POLICY)


async def issue_code(request: web.Request) -> web.Response:
    """Send the code as `Authorization: Code CODE` within two minutes."""
    check_parameters(request)
    await read_table(request, Nothing)
    code = request.app[SESSIONS].issue_code(request)
    return json_answer(SessionCode(code=code, expires_in=CODE_LIFE), status=201)


async def begin(request: web.Request) -> web.Response:
    """The cookie is valid only together with the key, sent as `X-Collect-Session`."""
    check_parameters(request)
    await read_table(request, Nothing)
    cookie, key = request.app[SESSIONS].open(request)
    answer = json_answer(SessionKey(key=key), status=201)
    answer.set_cookie(cookie_name(request), cookie, httponly=True, samesite="Strict", secure=request.secure)
    return answer


async def end(request: web.Request) -> web.Response:
    check_parameters(request)
    request.app[SESSIONS].close(request.cookies.get(cookie_name(request), ""))
    answer = web.Response(status=204)
    answer.del_cookie(cookie_name(request))
    return answer


def _file_route(path: str, name: str, about: str, answers: dict[int, object]) -> Route:
    media = ("text/html", "text/css", "text/javascript", "image/svg+xml")
    return Route(
        method="GET", path=path, handler=page, name=name, about=about, tag="page",
        answers=answers, answer_media=media, open=True,
    )  # fmt: skip


ROUTES = (
    _file_route("/", "read_page", "The web page of the mesh.", {200: str}),
    _file_route("/page/{file}", "read_page_file", "A part of the web page.", {200: str, 404: Problem}),
    Route(
        method="POST",
        path="/v1/sessions/codes",
        handler=issue_code,
        name="create_session_code",
        about="A code that replaces the token for one request. `collect open` uses it.",
        tag="page",
        role="viewer",
        scope="shared",
        body=Nothing,
        body_required=False,
        answers={201: SessionCode},
        problems=(422,),
    ),
    Route(
        method="POST",
        path="/v1/sessions",
        handler=begin,
        name="create_session",
        about="Sign a browser in with a cookie. The session expires after 12 hours without use.",
        tag="page",
        role="viewer",
        scope="shared",
        body=Nothing,
        body_required=False,
        answers={201: SessionKey},
        problems=(422,),
    ),
    Route(
        method="DELETE",
        path="/v1/sessions",
        handler=end,
        name="delete_session",
        about="End the session of this browser.",
        tag="page",
        role="viewer",
        scope="shared",
        answers={204: None},
    ),
)

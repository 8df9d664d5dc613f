"""Signs in to the HTTP API of a node as a browser does, and reads the status of requests."""

from aiohttp import ClientSession

from node.api.sessions import HEADER

PATH = "/v1/cluster"


async def fetch_status(http: ClientSession, headers: dict[str, str], method: str = "GET", path: str = PATH) -> int:
    async with http.request(method, path, headers=headers) as response:
        return response.status


async def sign_in(http: ClientSession, authorization: str) -> dict[str, str]:
    """Open a session, and return the header that must be sent with its cookie."""
    async with http.post("/v1/sessions", headers={"Authorization": authorization}) as response:
        assert response.status == 201
        cookie = response.headers["Set-Cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=Strict" in cookie
        return {HEADER: (await response.json())["key"]}

"""OpenID Connect providers on loopback: a real one, and a fake that signs everybody in and is strict about clients."""

import base64
import hashlib
import secrets
import socket
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm
from msgspec.json import encode
from yarl import URL

from collect_node import AsyncClient
from tests.node.running import RunningNode
from tests.support.ports import reserve_ports
from tests.support.servers import ROOT, find_program, run_server

KEY = rsa.generate_private_key(65537, 2048)
RULES = [
    {"claim": "email", "value": "boss@example.com", "role": "admin"},
    {"claim": "groups", "value": "data", "role": "viewer"},
    {"claim": "groups", "value": "sales", "role": "admin", "tenant": "sales"},
]


class FakeOidcProvider:
    """A test may change `claims`, `user_info`, and the key and algorithm in `signing`."""

    def __init__(self) -> None:
        self.claims: dict[str, Any] = {"email": "ada@example.com", "email_verified": True, "groups": ["data"]}
        self.user_info: dict[str, Any] = {"sub": "7"}
        self.signing: tuple[Any, str] = (KEY, "RS256")
        self._codes: dict[str, Mapping[str, str]] = {}

    async def describe_endpoints(self, request: web.Request) -> web.Response:
        paths = {
            "issuer": "",
            "authorization_endpoint": "/authorize",
            "token_endpoint": "/token",
            "jwks_uri": "/keys",
            "userinfo_endpoint": "/me",
        }
        return web.json_response({name: f"{request.url.origin()}{path}" for name, path in paths.items()})

    async def list_keys(self, _: web.Request) -> web.Response:
        return web.json_response({"keys": [{**RSAAlgorithm.to_jwk(KEY.public_key(), as_dict=True), "kid": "1"}]})

    async def authorize(self, request: web.Request) -> web.Response:
        query, code = request.query, secrets.token_hex()
        assert (query["response_type"], query["code_challenge_method"]) == ("code", "S256")
        self._codes[code] = query
        raise web.HTTPFound(URL(query["redirect_uri"]).with_query(code=code, state=query["state"]))

    async def issue_token(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == f"Basic {base64.b64encode(b'collect:hush').decode()}"
        form = await request.post()
        query = self._codes.pop(str(form["code"]), {})
        proof = base64.urlsafe_b64encode(hashlib.sha256(str(form["code_verifier"]).encode()).digest()).decode()[:-1]
        if (query.get("code_challenge"), query.get("redirect_uri")) != (proof, form["redirect_uri"]):
            return web.json_response({"error": "invalid_grant"}, status=400)
        claims = {
            "iss": str(request.url.origin()),
            "aud": query["client_id"],
            "sub": "7",
            "nonce": query["nonce"],
        }
        times = {"iat": int(time.time()), "exp": int(time.time()) + 300}
        secret, algorithm = self.signing
        key = None if secret is None else jwt.Key.load(secret, algorithm)
        token = jwt.encode(claims | times | self.claims, key, algorithm, {"kid": "1"})
        return web.json_response({"id_token": token, "access_token": "pass"})

    async def describe_user(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer pass"
        return web.json_response(self.user_info)


@asynccontextmanager
async def serve_provider(node: RunningNode) -> AsyncIterator[FakeOidcProvider]:
    fake_provider, app = FakeOidcProvider(), web.Application()
    app.router.add_get("/.well-known/openid-configuration", fake_provider.describe_endpoints)
    app.router.add_get("/me", fake_provider.describe_user)
    app.add_routes(
        [
            web.get("/keys", fake_provider.list_keys),
            web.get("/authorize", fake_provider.authorize),
            web.post("/token", fake_provider.issue_token),
        ]
    )
    async with TestServer(app) as server, AsyncClient([node.url]) as client:
        value = {
            "issuer": f"http://127.0.0.1:{server.port}",
            "client_id": "collect",
            "client_secret": "hush",
            "rules": RULES,
        }
        await client.request("PUT", "/v1/config/access.oidc", dict, body=encode({"value": value}))
        try:
            yield fake_provider
        finally:
            await client.request("DELETE", "/v1/config/access.oidc", dict)


@contextmanager
def run_real_provider(folder: Path, redirect_uri: str) -> Iterator[str]:
    """Run npm's oidc-provider, and yield its URL."""
    packages = ROOT / ".node-servers"
    if not (packages / "node_modules" / "oidc-provider").is_dir():
        pytest.skip("oidc-provider is not installed; run `make servers-npm`")
    port = reserve_ports(1)
    script = Path(__file__).with_name("oidc_provider.mjs")
    command = [find_program("node"), str(script), str(packages), str(port), redirect_uri]
    with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port)).close()):
        yield f"http://127.0.0.1:{port}"

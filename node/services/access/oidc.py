"""Signs people in with OpenID Connect: the authorization code flow with PKCE (RFC 7636).

The client keeps the verifier, and `state` and `nonce` derive from it. So a node remembers nothing, and any node can
finish what another began. A sign-in ends with an ordinary access token, which can be listed and revoked.
"""

import asyncio
import base64
import hashlib
import re
import secrets
import ssl
from pathlib import Path
from typing import Annotated, Any, TypeVar
from urllib.parse import quote

import aiohttp
import msgspec
from structlog import get_logger
from yarl import URL

from collect_node.plugin.hosts import is_loopback
from collect_node.schema.access import LoginCode, LoginStart, Role
from collect_node.schema.spec import Name, Seconds
from node.config.setting import Setting
from node.problems import Refused, refuse
from node.runtime.settings import MeshSettings
from node.spec.model import Section

T = TypeVar("T")
log = get_logger(__name__)

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
TIMEOUT = 10.0
"""Seconds for one answer of the provider."""
LEEWAY = 60.0
"""Seconds of clock skew allowed for the provider."""
AT_ONCE = 8
"""Maximum concurrent requests to the provider. Anybody can trigger them without a token."""


class Rule(Section):
    """Grants the role if the claim is `value` or a list that contains it. No `tenant` means the whole mesh."""

    claim: str
    value: str
    role: Role
    tenant: Name | None = None

    def matches(self, claims: dict[str, Any]) -> bool:
        found = claims.get(self.claim)
        return self.value in (found if isinstance(found, list) else [found])


class Provider(Section):
    issuer: str
    client_id: str
    rules: Annotated[list[Rule], msgspec.Meta(min_length=1)]
    client_secret: str = ""
    scope: str = "openid email profile"
    expires: Annotated[Seconds, msgspec.Meta(ge=60, le=30 * 86_400)] = 12 * 3600.0


class Discovery(msgspec.Struct):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""


class Issued(msgspec.Struct):
    id_token: str = ""
    access_token: str = ""
    error: str = "no ID token"


def _require_tls(url: str) -> None:
    parts = URL(url)
    if not parts.host or parts.scheme not in (("http", "https") if is_loopback(parts.host) else ("https",)):
        raise ValueError(f"{url[:200]!r} must begin with https://")


PROVIDER: Setting[Provider | None] = Setting(
    "access.oidc",
    Provider,
    None,
    "The OpenID Connect provider with which people sign in, and the rules for their roles.",
    check=lambda provider: _require_tls(provider.issuer),
    private=True,
)


class Oidc:
    """`ca_file`: certificates to trust in addition to the default ones."""

    def __init__(self, settings: MeshSettings, ca_file: Path | None) -> None:
        self._settings, self._ca_file = settings, ca_file
        self._tls: ssl.SSLContext | None = None
        self._turns = asyncio.Semaphore(AT_ONCE)

    def provider(self) -> Provider:
        """Raises Refused 404."""
        if (provider := self._settings.get(PROVIDER)) is None:
            remedy = f"use an access token, or have an admin set {PROVIDER.key} with `collect config set`"
            raise refuse(404, "no-provider", f"this mesh has no provider to sign in with; {remedy}")
        return provider

    async def begin(self, redirect_uri: str) -> LoginStart:
        """The provider checks `redirect_uri`."""
        provider, verifier = self.provider(), secrets.token_urlsafe(48)
        url = URL((await self._discover(provider)).authorization_endpoint).update_query(
            response_type="code",
            client_id=provider.client_id,
            redirect_uri=redirect_uri,
            scope=provider.scope,
            state=_hashed(f"state {verifier}"),
            nonce=_hashed(f"nonce {verifier}"),
            code_challenge=_hashed(verifier),
            code_challenge_method="S256",
        )
        return LoginStart(url=str(url), state=url.query["state"], verifier=verifier)

    async def finish(self, provider: Provider, given: LoginCode) -> tuple[str, Rule]:
        """The name for the person's token, and the first rule that matches. Raises Refused 401, 502."""
        found = await self._discover(provider)
        form = {
            "grant_type": "authorization_code",
            "client_id": provider.client_id,
            "code": given.code,
            "code_verifier": given.verifier,
            "redirect_uri": given.redirect_uri,
        }
        issued = await self._ask("POST", found.token_endpoint, Issued, data=form, headers=_credentials(provider))
        if not issued.id_token:
            raise _refused(f"the provider says {issued.error[:100]!r}")
        claims = _verified(issued.id_token, await self._ask("GET", found.jwks_uri, dict[str, Any]), provider)
        if claims["nonce"] != _hashed(f"nonce {given.verifier}"):
            raise _refused("the ID token is for another sign-in")
        claims, trouble = _drop_unverified_email(claims), ""
        wanted = {"email", *(rule.claim for rule in provider.rules)}
        if found.userinfo_endpoint and issued.access_token and not wanted <= claims.keys():
            try:
                user_info = await self._fetch_user_info(found.userinfo_endpoint, issued.access_token)
            except Refused as refused:  # the ID token may suffice
                trouble = f", and UserInfo failed ({refused.problem.detail.partition(';')[0]})"
                log.warning("UserInfo failed, so only the ID token counts", error=refused.problem.detail)
            else:
                if user_info["sub"] != claims["sub"]:
                    raise _refused("UserInfo is about another person than the ID token")
                claims = _drop_unverified_email(user_info) | claims
        name = re.sub(r"[^A-Za-z0-9._@-]", "_", f"oidc.{claims.get('email') or claims['sub']}")[:63]
        for rule in provider.rules:
            if rule.matches(claims):
                return name, rule
        raise _refused(f"no rule gives {name} a role{trouble}")

    async def _fetch_user_info(self, url: str, access_token: str) -> dict[str, Any]:
        """Fetch the claims that a provider may leave out of the ID token (OpenID Connect Core 5.3 and 5.4)."""
        headers = {"Authorization": f"Bearer {access_token}", "Accept": "application/json"}
        claims = await self._ask("GET", url, dict[str, Any], headers=headers)
        if "sub" not in claims:
            raise _broken(f"its UserInfo endpoint says {str(claims.get('error', 'nothing about a person'))[:100]!r}")
        return claims

    async def _discover(self, provider: Provider) -> Discovery:
        found = await self._ask("GET", f"{provider.issuer.rstrip('/')}/.well-known/openid-configuration", Discovery)
        if found.issuer != provider.issuer:
            raise _broken(f"it calls itself {found.issuer[:200]!r}")
        try:
            for url in (found.authorization_endpoint, found.token_endpoint, found.jwks_uri):
                _require_tls(url)
            if found.userinfo_endpoint:
                _require_tls(found.userinfo_endpoint)
        except ValueError as error:
            raise _broken(str(error)) from None
        return found

    async def _ask(self, method: str, url: str, shape: type[T], **parts: Any) -> T:
        if self._tls is None:
            self._tls = ssl.create_default_context()
            if self._ca_file:
                self._tls.load_verify_locations(self._ca_file)
        try:
            async with (
                asyncio.timeout(TIMEOUT),
                self._turns,
                aiohttp.ClientSession(trust_env=True) as http,
                http.request(method, url, ssl=self._tls, allow_redirects=False, **parts) as response,
            ):
                return msgspec.json.decode(await response.read(), type=shape)
        except (aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError) as error:
            raise _broken(f"{url}: {str(error) or 'no answer in time'}") from None


def _verified(token: str, keys: dict[str, Any], provider: Provider) -> dict[str, Any]:
    """The claims of an ID token, checked as in OpenID Connect Core 3.1.3.7."""
    import jwt

    try:
        known, name = jwt.PyJWKSet.from_dict(keys), jwt.get_unverified_header(token).get("kid")
        claims: dict[str, Any] = jwt.decode(
            token,
            known[name] if name else known.keys[0],
            algorithms=ALGORITHMS,
            audience=provider.client_id,
            issuer=provider.issuer,
            leeway=LEEWAY,
            options={"require": ["exp", "iat", "sub", "nonce"]},
        )
    except (jwt.PyJWTError, KeyError) as error:
        raise _refused(f"the ID token is not valid: {error}") from None
    if claims.get("azp", provider.client_id) != provider.client_id:
        raise _refused("the ID token is for another client")
    return claims


def _drop_unverified_email(claims: dict[str, Any]) -> dict[str, Any]:
    """An address counts only if the same answer of the provider says that it is verified."""
    verified = claims.get("email_verified") in (True, "true")
    return {name: value for name, value in claims.items() if verified or name != "email"}


def _credentials(provider: Provider) -> dict[str, str]:
    """RFC 6749, 2.3.1."""
    pair = f"{quote(provider.client_id, safe='')}:{quote(provider.client_secret, safe='')}"
    return {"Authorization": f"Basic {base64.b64encode(pair.encode()).decode()}"} if provider.client_secret else {}


def _hashed(text: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")


def _refused(why: str) -> Refused:
    return refuse(401, "login", f"you are not signed in: {why}; try again, or ask an admin to check {PROVIDER.key}")


def _broken(why: str) -> Refused:
    return refuse(502, "provider", f"the provider cannot be used: {why}; ask an admin to check {PROVIDER.key}")

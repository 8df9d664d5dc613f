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
from yarl import URL

from collect_node._plugin.hosts import is_loopback
from collect_node.schema.access import LoginCode, LoginStart, Role
from collect_node.schema.spec import Name, Seconds
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.config.setting import InvalidField, SecretField, Setting
from node.runtime.settings import MeshSettings
from node.spec.model import RequestBody
from node.spec.problems import MASK

T = TypeVar("T")
log = get_logger(__name__)

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
TIMEOUT = 10.0
"""Seconds for one answer of the provider."""
LEEWAY = 60.0
"""Seconds of clock skew allowed for the provider."""
MAX_CONCURRENT_REQUESTS = 8
"""Maximum concurrent requests to the provider. Anybody can trigger them without a token."""


class RoleRule(RequestBody):
    """Grants the role if the claim is `value` or a list that contains it. No `tenant` means the whole mesh."""

    claim: str
    value: str
    role: Role
    tenant: Name | None = None

    def matches_claims(self, claims: dict[str, Any]) -> bool:
        claim_value = claims.get(self.claim)
        return self.value in (claim_value if isinstance(claim_value, list) else [claim_value])


class OidcProvider(RequestBody):
    issuer: str
    client_id: str
    rules: Annotated[list[RoleRule], msgspec.Meta(min_length=1)]
    client_secret: str = ""
    scope: str = "openid email profile"
    expires: Annotated[Seconds, msgspec.Meta(ge=60, le=30 * 86_400)] = 12 * 3600.0


class ProviderMetadata(msgspec.Struct):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""


class TokenResponse(msgspec.Struct):
    id_token: str = ""
    access_token: str = ""
    error: str = "no ID token"


def _require_tls(url: str) -> None:
    parts = URL(url)
    if not parts.host or parts.scheme not in (("http", "https") if is_loopback(parts.host) else ("https",)):
        raise ValueError(f"{url[:200]!r} must begin with https://")


def _check_provider(provider: OidcProvider) -> None:
    try:
        _require_tls(provider.issuer)
    except ValueError as error:
        raise InvalidField("issuer", str(error)) from None
    if provider.client_secret == MASK:
        raise InvalidField("client_secret", f'"{MASK}" only keeps a stored secret of the same issuer; enter the secret')


def _drop_role_rules(_name: str, provider: OidcProvider, tenant: str) -> OidcProvider | None:
    rules = [rule for rule in provider.rules if rule.tenant != tenant]
    return msgspec.structs.replace(provider, rules=rules) if rules else None


PROVIDER: Setting[OidcProvider | None] = Setting(
    "access.oidc",
    OidcProvider,
    None,
    "The OpenID Connect provider with which people sign in, and the rules for their roles.",
    check=_check_provider,
    private=True,
    secret=SecretField(name="client_secret", sent_to="issuer"),
    title="Single sign-on",
    drop_tenant=_drop_role_rules,
)


class OidcClient:
    """A client for OpenID Connect providers. `ca_file`: certificates to trust in addition to the default ones."""

    def __init__(self, settings: MeshSettings, ca_file: Path | None) -> None:
        self._settings = settings
        self._ca_file = ca_file
        self._tls: ssl.SSLContext | None = None
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

    def get_provider(self) -> OidcProvider:
        """Return the provider of the settings. Raises Refused 404."""
        if (provider := self._settings.get(PROVIDER)) is None:
            raise build_refusal(
                404,
                "no-provider",
                "this mesh has no provider to sign in with; "
                f"use an access token, or have an admin set {PROVIDER.key} with `collect config set`",
            )
        return provider

    async def begin_login(self, redirect_uri: str) -> LoginStart:
        """Build the URL at which a person signs in. The provider checks `redirect_uri`."""
        provider = self.get_provider()
        verifier = secrets.token_urlsafe(48)
        url = URL((await self._fetch_metadata(provider)).authorization_endpoint).update_query(
            response_type="code",
            client_id=provider.client_id,
            redirect_uri=redirect_uri,
            scope=provider.scope,
            state=_hash_base64url(f"state {verifier}"),
            nonce=_hash_base64url(f"nonce {verifier}"),
            code_challenge=_hash_base64url(verifier),
            code_challenge_method="S256",
        )
        return LoginStart(url=str(url), state=url.query["state"], verifier=verifier)

    async def finish_login(self, provider: OidcProvider, given: LoginCode) -> tuple[str, RoleRule]:
        """Return the name for the person's token, and the first rule that matches. Raises Refused 401, 502."""
        metadata = await self._fetch_metadata(provider)
        form = {
            "grant_type": "authorization_code",
            "client_id": provider.client_id,
            "code": given.code,
            "code_verifier": given.verifier,
            "redirect_uri": given.redirect_uri,
        }
        issued = await self._request_json(
            "POST", metadata.token_endpoint, TokenResponse, data=form, headers=_build_auth_header(provider)
        )
        if not issued.id_token:
            raise _build_login_error(f"the provider says {issued.error[:100]!r}")

        keys = await self._request_json("GET", metadata.jwks_uri, dict[str, Any])
        claims = _verify_id_token(issued.id_token, keys, provider)
        if claims["nonce"] != _hash_base64url(f"nonce {given.verifier}"):
            raise _build_login_error("the ID token is for another sign-in")
        claims = _drop_unverified_email(claims)

        # A provider may leave claims out of the ID token, and give them only through UserInfo.
        trouble = ""
        wanted = {"email", *(rule.claim for rule in provider.rules)}
        if metadata.userinfo_endpoint and issued.access_token and not wanted <= claims.keys():
            try:
                user_info = await self._fetch_user_info(metadata.userinfo_endpoint, issued.access_token)
            except Refused as refused:  # the ID token may suffice
                trouble = f", and UserInfo failed ({refused.problem.detail.partition(';')[0]})"
                log.warning("UserInfo failed, so only the ID token counts", error=refused.problem.detail)
            else:
                if user_info["sub"] != claims["sub"]:
                    raise _build_login_error("UserInfo is about another person than the ID token")
                claims = _drop_unverified_email(user_info) | claims

        name = re.sub(r"[^A-Za-z0-9._@-]", "_", f"oidc.{claims.get('email') or claims['sub']}")[:63]
        for rule in provider.rules:
            if rule.matches_claims(claims):
                return name, rule
        raise _build_login_error(f"no rule gives {name} a role{trouble}")

    async def _fetch_user_info(self, url: str, access_token: str) -> dict[str, Any]:
        """Fetch the claims that a provider may leave out of the ID token (OpenID Connect Core 5.3 and 5.4)."""
        claims = await self._request_json(
            "GET",
            url,
            dict[str, Any],
            headers={"Authorization": f"Bearer {access_token}", "Accept": "application/json"},
        )
        if "sub" not in claims:
            raise _build_provider_error(
                f"its UserInfo endpoint says {str(claims.get('error', 'nothing about a person'))[:100]!r}"
            )
        return claims

    async def _fetch_metadata(self, provider: OidcProvider) -> ProviderMetadata:
        metadata = await self._request_json(
            "GET", f"{provider.issuer.rstrip('/')}/.well-known/openid-configuration", ProviderMetadata
        )
        if metadata.issuer != provider.issuer:
            raise _build_provider_error(f"it calls itself {metadata.issuer[:200]!r}")
        try:
            for url in (metadata.authorization_endpoint, metadata.token_endpoint, metadata.jwks_uri):
                _require_tls(url)
            if metadata.userinfo_endpoint:
                _require_tls(metadata.userinfo_endpoint)
        except ValueError as error:
            raise _build_provider_error(str(error)) from None
        return metadata

    async def _request_json(self, method: str, url: str, shape: type[T], **parts: Any) -> T:
        if self._tls is None:
            self._tls = ssl.create_default_context()
            if self._ca_file:
                self._tls.load_verify_locations(self._ca_file)
        try:
            async with (
                asyncio.timeout(TIMEOUT),
                self._semaphore,
                aiohttp.ClientSession(trust_env=True) as http,
                http.request(method, url, ssl=self._tls, allow_redirects=False, **parts) as response,
            ):
                return msgspec.json.decode(await response.read(), type=shape)
        except (aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError) as error:
            raise _build_provider_error(f"{url}: {str(error) or 'no answer in time'}") from None


def _verify_id_token(token: str, keys: dict[str, Any], provider: OidcProvider) -> dict[str, Any]:
    """Return the claims of an ID token, checked as in OpenID Connect Core 3.1.3.7."""
    import jwt

    try:
        key_set = jwt.PyJWKSet.from_dict(keys)
        name = jwt.get_unverified_header(token).get("kid")
        claims: dict[str, Any] = jwt.decode(
            token,
            key_set[name] if name else key_set.keys[0],
            algorithms=ALGORITHMS,
            audience=provider.client_id,
            issuer=provider.issuer,
            leeway=LEEWAY,
            options={"require": ["exp", "iat", "sub", "nonce"]},
        )
    except (jwt.PyJWTError, KeyError) as error:
        raise _build_login_error(f"the ID token is not valid: {error}") from None
    if claims.get("azp", provider.client_id) != provider.client_id:
        raise _build_login_error("the ID token is for another client")
    return claims


def _drop_unverified_email(claims: dict[str, Any]) -> dict[str, Any]:
    """Keep the address only if the same answer of the provider says that it is verified."""
    verified = claims.get("email_verified") in (True, "true")
    return {name: value for name, value in claims.items() if verified or name != "email"}


def _build_auth_header(provider: OidcProvider) -> dict[str, str]:
    """Authenticate the client as in RFC 6749, 2.3.1."""
    pair = f"{quote(provider.client_id, safe='')}:{quote(provider.client_secret, safe='')}"
    return {"Authorization": f"Basic {base64.b64encode(pair.encode()).decode()}"} if provider.client_secret else {}


def _hash_base64url(text: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")


def _build_login_error(why: str) -> Refused:
    return build_refusal(
        401, "login", f"you are not signed in: {why}; try again, or ask an admin to check {PROVIDER.key}"
    )


def _build_provider_error(why: str) -> Refused:
    return build_refusal(502, "provider", f"the provider cannot be used: {why}; ask an admin to check {PROVIDER.key}")

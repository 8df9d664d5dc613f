"""Creates, lists and revokes access tokens. All members learn of a change at once."""

import asyncio
import contextlib
import time
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node.schema.access import AccessToken, CreatedAccessToken, Role
from collect_node.schema.spec import Name
from node.api.auth import OWNER
from node.api.context import Caller, record_change
from node.api.response import Reply
from node.api.route import delete, get, post
from node.base.calls import Call, CreatedToken, RecordRevocation, handles
from node.base.logs import get_logger
from node.base.problems import build_not_found, build_refusal
from node.core.task_view import format_timestamp
from node.mesh.membership.enrollment import Enrollment
from node.runtime.sharing import run_enrollment
from node.security.access_tokens import NAME_PATTERN, AccessTokenRecord, generate_token, hash_access_token
from node.security.roster import BadRoster
from node.service import ServiceHost
from node.spec.model import RequestBody
from node.spec.problems import SpecProblems

MAX_TOKENS_PER_TENANT = 200
"""Keeps the admin of one tenant from using up the tokens of the mesh."""
MAX_TOKENS_PER_PERSON = 100
MAX_LIFE = 3650 * 86_400
"""Seconds from now to the latest expiry."""
SPREAD_TIMEOUT = 1.0
"""Seconds for which a node waits for the broadcast of a changed token."""
SPREAD_POLL_INTERVAL = 0.005

log = get_logger(__name__)

Life = Annotated[
    float, Meta(description='Seconds, or text such as "30d".', extra_json_schema={"minimum": 1, "maximum": MAX_LIFE})
]


class AccessTokenBody(RequestBody):
    """A request to create an access token.

    `role`: what the token allows. `expires`: its lifetime; by default it is valid until revoked.

    `tenant`: where the role applies; by default your own tenant, or the whole mesh if you have none.
    """

    name: Annotated[str, Meta(extra_json_schema={"pattern": f"^{NAME_PATTERN.pattern}$"})]
    role: Role
    expires: Life | None = None
    tenant: Name | None = None


class AwaitTokens(Call[None], name="access-await"):
    """Any node -> all nodes: answer when the broadcast of these new or revoked tokens has arrived.

    Behind a load balancer, the client's next request goes to another node, and could overtake the broadcast.
    """

    records: list[AccessTokenRecord]


class TokenManager:
    tag = "access"

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._store = host.access

    def _list_token_records(self, tenant: str | None) -> list[AccessTokenRecord]:
        """List the records of one tenant, or all records if `tenant` is None."""
        records = self._store.list_records(time.time())
        epoch = self._host.settings.get_tenant_epoch(tenant)
        return [record for record in records if tenant in (None, record.tenant) and record.tenant_epoch >= epoch]

    @get("/v1/access-tokens", role="admin", scope="tenant")
    async def list_access_tokens(self, caller: Caller) -> list[AccessToken]:
        """List the access tokens, without their secrets.

        Valid tokens come first. Revoked tokens are included, and so are tokens that expired less than a week ago.
        """
        tokens = map(self._describe_token, self._list_token_records(caller.tenant))
        return sorted(tokens, key=lambda token: (token.state != "valid", token.name, token.created_at))

    @post("/v1/access-tokens", role="admin", scope="tenant", status=201, problems=(404, 409, 503), destroys=False)
    async def create_access_token(
        self, body: AccessTokenBody, caller: Caller, request: web.Request
    ) -> Reply[CreatedAccessToken]:
        """Create an access token.

        The answer is the only place where the token is ever shown. It expires no later than your own token.
        """
        if caller.tenant is not None and len(self._list_token_records(caller.tenant)) >= MAX_TOKENS_PER_TENANT:
            raise build_refusal(
                409,
                "too-many-tokens",
                f"the tenant {caller.tenant} has {MAX_TOKENS_PER_TENANT} access tokens, revoked ones included: "
                "ask an admin of the mesh for another",
            )
        _check_token_request(body, caller.tenant)
        token = await self.create_token(
            body.name, body.role, body.expires, tenant=caller.tenant or body.tenant, latest=caller.expires
        )
        await self._host.record_new_token(caller, CreatedToken("access", token.id, token.name, token.tenant))
        record_change(request, None, {key: getattr(token, key) for key in ("id", "role", "tenant", "expires_at")})
        token.warnings = await self._host.list_change_warnings()
        return Reply(token, {"Location": f"/v1/access-tokens/{token.name}"})

    async def create_token(
        self,
        name: str,
        role: Role,
        lifetime: float | None,
        *,
        tenant: str | None = None,
        login: bool = False,
        latest: int = 0,
    ) -> CreatedAccessToken:
        """Create a token. Raises Refused 404 for an unknown tenant, and 409 if it has a valid token of this name.

        `login`: the name belongs to a person, who may be signed in several times.
        `latest`: the latest allowed expiry in Unix seconds, or 0 for no limit.
        """
        if tenant == "default":
            remedy = "create another with `collect tenant create NAME`"
            raise build_refusal(
                409, "not-isolated", f"the tenant default is not isolated, so it has no tokens: {remedy}"
            )
        if tenant is not None and tenant not in self._host.quotas.tenants:
            raise build_not_found(f"there is no tenant {tenant!r}: run `collect tenant create {tenant}` first")

        now = time.time()
        text = generate_token()
        epoch = self._host.settings.get_tenant_epoch(tenant)
        named = self._store.list_named(name, now)
        same_name = [record for record in named if record.tenant == tenant and record.tenant_epoch >= epoch]
        if login and len(same_name) >= MAX_TOKENS_PER_PERSON:
            detail = f"{name} has signed in {MAX_TOKENS_PER_PERSON} times in the last days"
            raise build_refusal(409, "too-many-tokens", f"{detail}: ask an admin for an access token")
        if not login and any(record.is_valid(now) for record in same_name):
            remedy = f"choose another name, or revoke it with `collect access revoke {name}`"
            raise build_refusal(409, "name-taken", f"there is an access token {name!r} already: {remedy}")

        record = AccessTokenRecord(
            verifier=hash_access_token(text),
            name=name,
            role=f"{role}@{tenant}" if tenant else role,
            created=int(now),
            expires=min(filter(None, (int(now + lifetime) if lifetime else 0, latest)), default=0),
            tenant_epoch=epoch,
        )

        async def add_and_share(enrollment: Enrollment) -> None:
            self._store.add(record, now)
            await enrollment.share_records(self._store, record)

        try:
            await run_enrollment(self._host.membership, add_and_share)
        except BadRoster as error:  # the store holds as many tokens as a mesh may have
            raise build_refusal(409, "too-many-tokens", str(error)) from None
        await self._host.ask_live_nodes(AwaitTokens([record]))
        log.info("an access token was created", name=name, id=record.id, role=record.role)
        return CreatedAccessToken(**msgspec.structs.asdict(self._describe_token(record)), token=text)

    @delete("/v1/access-tokens/{name}", role="admin", scope="tenant", problems=(404, 409, 503), destroys=False)
    async def revoke_access_token(self, name: str, caller: Caller) -> list[AccessToken]:
        """Revoke an access token, by name or id.

        All live nodes refuse it within a second. Nodes that are cut off learn of it when they reconnect. The answer is
        a list, because two tokens can share a name if they were created during a network partition.
        """
        matches = [
            msgspec.structs.replace(record, withdrawn=True)
            for record in self._list_token_records(caller.tenant)
            if name in (record.name, record.id) and record.is_valid(time.time())
        ]

        # A tenant must not block a revocation by giving its token the name or id of another.
        by_id = [record for record in matches if record.id == name]
        own = [record for record in matches if record.tenant == caller.tenant]
        revoked = by_id or own or matches
        if len({record.tenant for record in revoked}) > 1:
            ids = ", ".join(f"{record.id} of {record.tenant}" for record in revoked)
            raise build_refusal(409, "ambiguous", f"several tenants have a token {name!r}; give its id: {ids}")
        if not revoked:
            raise build_not_found(f"there is no valid access token {name!r}; `collect access list` names them")

        await self._host.share_records(self._store, *revoked)
        for record in revoked:
            await self._host.rpc.call_local(RecordRevocation(record.id, self._host.identify_author(caller)))
        await self._host.ask_live_nodes(AwaitTokens(revoked))
        log.info("an access token was revoked", name=name, ids=[record.id for record in revoked])
        warnings = await self._host.list_change_warnings()
        return [msgspec.structs.replace(self._describe_token(record), warnings=warnings) for record in revoked]

    @handles
    async def _await_tokens(self, call: AwaitTokens) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SPREAD_TIMEOUT):
                while not all(map(self._has_arrived, call.records)):
                    await asyncio.sleep(SPREAD_POLL_INTERVAL)

    def _has_arrived(self, record: AccessTokenRecord) -> bool:
        known = self._store.get(record.key)
        return known is not None and known.withdrawn == record.withdrawn

    def _describe_token(self, record: AccessTokenRecord) -> AccessToken:
        used = max(record.used, self._store.uses.get(record.key, 0))
        age: Literal["expired", "valid"] = "expired" if record.is_expired(time.time()) else "valid"
        return AccessToken(
            id=record.id,
            name=record.name,
            role=record.plain_role,
            tenant=record.tenant,
            state="revoked" if record.withdrawn else age,
            created_at=format_timestamp(record.created * 1000),
            expires_at=format_timestamp(record.expires * 1000) if record.expires else None,
            last_used_at=format_timestamp(used * 1000) if used else None,
        )


def _check_token_request(body: AccessTokenBody, own_tenant: str | None) -> None:
    problems = SpecProblems()
    if not NAME_PATTERN.fullmatch(body.name) or body.name == OWNER.name:
        problems.add(
            "/name",
            "is not a valid name for a token",
            value=body.name[:64],
            allowed=f"1 to 63 letters, digits or . _ @ -, but not {OWNER.name}",
        )
    if body.expires is not None and not 1 <= body.expires <= MAX_LIFE:
        problems.add("/expires", f"must be from 1s to {MAX_LIFE // 86_400}d", value=body.expires)
    if own_tenant is not None and body.tenant not in (None, own_tenant):
        problems.add(
            "/tenant", f"your token is for the tenant {own_tenant!r}", value=body.tenant, remedy="leave it out"
        )
    problems.refuse_if_invalid("the access token")

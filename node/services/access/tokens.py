"""Creates, lists and revokes access tokens. All members learn of a change at once."""

import time

import msgspec
from structlog import get_logger

from collect_node.schema.access import AccessToken, CreatedAccessToken, Role
from node.core.task_view import instant
from node.membership.enrollment import Enrollment
from node.membership.membership import Membership
from node.problems import refuse
from node.runtime.quotas import Quotas
from node.runtime.sharing import keep
from node.security.access_tokens import AccessTokenRecord, AccessTokens, new_token, verifier_of
from node.security.roster import BadRoster

OF_A_TENANT = 200
OF_A_PERSON = 100

log = get_logger(__name__)


class Tokens:
    def __init__(self, held: AccessTokens, membership: Membership, quotas: Quotas) -> None:
        self._held, self._membership, self._quotas = held, membership, quotas

    def _records(self, tenant: str | None) -> list[AccessTokenRecord]:
        """The records of one tenant, or all records if `tenant` is None."""
        return [record for record in self._held.all(time.time()) if tenant in (None, record.tenant)]

    def require_room(self, tenant: str) -> None:
        """Raises Refused 409, so that the admin of one tenant cannot use up the tokens of the mesh."""
        if len(self._records(tenant)) >= OF_A_TENANT:
            detail = f"the tenant {tenant} has {OF_A_TENANT} access tokens, revoked ones included"
            raise refuse(409, "too-many-tokens", f"{detail}: ask an admin of the mesh for another")

    def all(self, tenant: str | None = None) -> list[AccessToken]:
        """Valid tokens first, then sorted by name."""
        now = time.time()
        shown = [self._shown(record, now) for record in self._records(tenant)]
        return sorted(shown, key=lambda token: (token.state != "valid", token.name, token.created_at))

    async def create(
        self,
        name: str,
        role: Role,
        life: float | None,
        *,
        tenant: str | None = None,
        login: bool = False,
        latest: int = 0,
    ) -> CreatedAccessToken:
        """Raises Refused 404 for an unknown tenant, and 409 if a valid token of the same tenant has this name.

        `login`: the name belongs to a person, who may be signed in several times.
        `latest`: the latest allowed expiry in Unix seconds, or 0 for no limit.
        """
        if tenant == "default":
            remedy = "create another with `collect tenant create NAME`"
            raise refuse(
                409, "not-isolated", f"the tenant default is not isolated, so it has no tokens: {remedy}"
            )
        if tenant is not None and tenant not in self._quotas.tenants:
            raise refuse(
                404, "not-found", f"there is no tenant {tenant!r}: run `collect tenant create {tenant}` first"
            )
        now, text = time.time(), new_token()
        same = [record for record in self._held.all(now) if (record.name, record.tenant) == (name, tenant)]
        if login and len(same) >= OF_A_PERSON:
            detail = f"{name} has signed in {OF_A_PERSON} times in the last days"
            raise refuse(409, "too-many-tokens", f"{detail}: ask an admin for an access token")
        if not login and any(record.good(now) for record in same):
            raise refuse(
                409,
                "name-taken",
                f"there is an access token {name!r} already: choose another name, or revoke it with "
                f"`collect access revoke {name}`",
            )
        record = AccessTokenRecord(
            verifier=verifier_of(text),
            name=name,
            role=f"{role}@{tenant}" if tenant else role,
            created=int(now),
            expires=min(filter(None, (int(now + life) if life else 0, latest)), default=0),
        )

        async def add(enrollment: Enrollment) -> None:
            self._held.add(record, now)
            await enrollment.share(self._held, record)

        try:
            await keep(self._membership, add)
        except BadRoster as error:
            raise refuse(409, "too-many-tokens", str(error)) from None
        log.info("an access token was created", name=name, id=record.id, role=record.role)
        return CreatedAccessToken(**msgspec.structs.asdict(self._shown(record, now)), token=text)

    async def revoke(self, name: str, tenant: str | None = None) -> list[AccessToken]:
        """`name`: a name or an id. Two tokens can share a name if they were created during a network partition.

        Raises Refused 404, or 409 if several tenants use the name.
        """
        now = time.time()
        found = [
            msgspec.structs.replace(record, withdrawn=True)
            for record in self._records(tenant)
            if name in (record.name, record.id) and record.good(now)
        ]
        # A tenant must not block a revocation by giving its token the name or id of another.
        found = (
            [one for one in found if one.id == name]
            or [one for one in found if one.tenant == tenant]
            or found
        )
        if len({record.tenant for record in found}) > 1:
            ids = ", ".join(f"{record.id} of {record.tenant}" for record in found)
            raise refuse(409, "ambiguous", f"several tenants have a token {name!r}; give its id: {ids}")
        if not found:
            raise refuse(
                404, "not-found", f"there is no valid access token {name!r}; `collect access list` names them"
            )
        await keep(self._membership, lambda enrollment: enrollment.share(self._held, *found))
        log.info("an access token was revoked", name=name, ids=[record.id for record in found])
        return [self._shown(record, now) for record in found]

    def _shown(self, record: AccessTokenRecord, now: float) -> AccessToken:
        used = max(record.used, self._held.uses.get(record.key, 0))
        return AccessToken(
            id=record.id,
            name=record.name,
            role=record.plain_role,
            tenant=record.tenant,
            state="revoked" if record.withdrawn else "expired" if record.expired(now) else "valid",
            created_at=instant(record.created * 1000),
            expires_at=instant(record.expires * 1000) if record.expires else None,
            last_used_at=instant(used * 1000) if used else None,
        )

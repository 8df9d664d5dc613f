"""Tenants, tokens, secrets, sign-in and the audit log, as the API takes and returns them."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from collect_node.schema.spec import PerSecond, Volume

Role = Literal["viewer", "operator", "admin"]
ROLES: tuple[Role, ...] = ("viewer", "operator", "admin")
"""Each role may do everything that the roles before it may."""


class Secret(msgspec.Struct, kw_only=True):
    """A secret, without its value.

    `hosts`: the only hosts that it may go to; null: any. `nodes`: names of the live nodes that have it.
    """

    name: str
    hosts: list[str] | None
    nodes: list[str]


class SecretChange(msgspec.Struct, kw_only=True):
    """Which nodes have stored or deleted a secret. `failed`: node name -> why it failed there."""

    name: str
    nodes: list[str]
    failed: dict[str, str]


class JoinToken(msgspec.Struct, kw_only=True):
    """A one-time token with which nodes join. `uses`: how many may join. `used`: the nodes that have joined
    with it.
    """

    id: str
    state: Literal["open", "used", "expired", "withdrawn"]
    uses: int
    used: list[str]
    expires_at: str
    issued_by: str


class IssuedToken(JoinToken, kw_only=True):
    """A new one-time token. `token` is shown only once. `command` starts a node with it."""

    token: str
    command: str


class JoinKey(msgspec.Struct, kw_only=True):
    """The key of the mesh. `generation`: how often it was rotated. The API never returns the key itself."""

    mesh: str
    generation: int


class Revocation(msgspec.Struct, kw_only=True):
    """Whether a node is shut out of the mesh. `generation`: generation of the mesh's key."""

    node: str
    name: str
    revoked: bool
    generation: int


QuotaCount = Annotated[int, Meta(ge=0, le=1 << 60)]


class TenantPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a tenant may use. `weight`: its share of a busy mesh, relative to the other tenants.

    Quotas, null for no limit. `tasks`: tasks that have not ended. `running`: shards that run at once. `submit_rate`:
    new tasks per second. `records_per_day`, `bytes_per_day`: read since midnight, UTC. `storage`: bytes in its folder.

    `roots`, `networks`, `secrets`: what its tasks may use besides its own folder, public addresses and its own secrets.
    """

    weight: Annotated[float, Meta(ge=0.01, le=1000)] = 1.0
    tasks: QuotaCount | None = None
    running: QuotaCount | None = None
    submit_rate: PerSecond | None = None
    records_per_day: QuotaCount | None = None
    bytes_per_day: Volume | None = None
    storage: Volume | None = None
    roots: tuple[str, ...] = ()
    networks: tuple[Annotated[str, Meta(extra_json_schema={"format": "cidr"})], ...] = ()
    secrets: tuple[str, ...] = ()


QUOTAS = ("tasks", "running", "submit_rate", "records_per_day", "bytes_per_day", "storage")
GRANTS = ("roots", "networks", "secrets")


class Tenant(msgspec.Struct, kw_only=True):
    """A tenant. `used`: quota -> about how much of it is used. `held`: why none of its shards start now."""

    name: str
    policy: TenantPolicy
    used: dict[str, int]
    held: str | None = None


class AccessToken(msgspec.Struct, kw_only=True):
    """A token with which programs and people use the API, without its secret.

    `tenant`: null for a token for the whole mesh.
    `expires_at`: null if it never expires. `last_used_at`: to the minute; null if it was never used.
    """

    id: str
    name: str
    role: str
    state: Literal["valid", "expired", "revoked"]
    created_at: str
    expires_at: str | None
    last_used_at: str | None
    tenant: str | None = None


class CreatedAccessToken(AccessToken, kw_only=True):
    """A new token. `token` is shown only once."""

    token: str


class AuditEntry(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A request that changed something, or that was refused because of its token or role.

    `node`: the name of the node that answered. `who`: the name of the token; absent: no valid one. `on`: what the
    operation was about. `status`: the HTTP status of the answer. `skipped`: earlier requests with the same token
    that changed nothing and were only counted. `tenant`: the token's tenant. `changes`: JSON pointer -> [value before,
    value after].
    """

    at: str
    who: str | None = None
    address: str
    operation: str
    on: str
    status: int
    skipped: int = 0
    node: str = ""
    tenant: str | None = None
    changes: dict[str, tuple[Any, Any]] = {}


class AuditPage(msgspec.Struct, kw_only=True):
    """Entries, the oldest first. `missing`: name of a node that did not answer -> why."""

    entries: list[AuditEntry]
    missing: dict[str, str]


class AuditCheck(msgspec.Struct, kw_only=True):
    """Whether the audit log of a node is intact. `sound`: null if the node did not answer."""

    node: str
    sound: bool | None
    entries: int = 0
    reason: str = ""


class SessionCode(msgspec.Struct, kw_only=True):
    """A single-use code that signs a browser in. `expires_in`: seconds."""

    code: str
    expires_in: float


class SessionKey(msgspec.Struct, kw_only=True):
    """The half of a session that the page keeps. The other half is in the cookie."""

    key: str


class LoginOffer(msgspec.Struct):
    """`oidc`: whether people can sign in with OpenID Connect."""

    oidc: bool


class LoginStart(msgspec.Struct, kw_only=True):
    """Send the browser to `url`. It must come back with this `state`. Keep `verifier` secret."""

    url: str
    state: str
    verifier: str


class LoginCode(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """`code`: what the browser brought back. The other fields must match those of the first step."""

    code: str
    verifier: str
    redirect_uri: str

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

    Tasks can send it only to `hosts`, or to any host if that is null. `nodes` names the live nodes that have it.
    `limited_to` names the only nodes that may store it, or is empty.
    """

    name: str
    hosts: list[str] | None
    nodes: list[str]
    limited_to: list[str] = []


class SecretChange(msgspec.Struct, kw_only=True):
    """The `nodes` that have stored or deleted a secret. `failed` maps each other node's name to its error.

    `pending` names the nodes that are away, and get the change when they return. `warnings` name such regions.
    `hosts`: the hosts to which a stored secret is bound, or null for any.
    """

    name: str
    nodes: list[str]
    failed: dict[str, str]
    pending: list[str] = []
    warnings: list[str] = []
    hosts: list[str] | None = None


class JoinToken(msgspec.Struct, kw_only=True):
    """A token with which up to `uses` new nodes can join the mesh. `used` lists those that have joined with it.

    `warnings` name the regions that lack the change which you have just made.
    """

    id: str
    state: Literal["open", "used", "expired", "withdrawn"]
    uses: int
    used: list[str]
    expires_at: str
    issued_by: str
    warnings: list[str] = []


class IssuedToken(JoinToken, kw_only=True):
    """A new join token. `token` is shown only once. `command` is the command line that starts a node with it."""

    token: str
    command: str


class JoinKey(msgspec.Struct, kw_only=True):
    """Identifies the key of the mesh, which the API never returns. `generation` counts its rotations.

    `warnings` name the regions that lack the change which you have just made.
    """

    mesh: str
    generation: int
    warnings: list[str] = []


class Revocation(msgspec.Struct, kw_only=True):
    """Whether a node is banned from the mesh. `generation` counts the rotations of the mesh's key.

    `warnings` name the regions that lack the change which you have just made.
    """

    node: str
    name: str
    revoked: bool
    generation: int
    warnings: list[str] = []


QuotaCount = Annotated[int, Meta(ge=0, le=1 << 60)]


class TenantPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The quotas and permissions of a tenant. A quota of null means no limit.

    - `weight`: its share of a busy mesh, relative to the other tenants.
    - `tasks`, `running`: the most tasks that have not ended, and the most shards that run at once.
    - `submit_rate`: the most new tasks per second.
    - `records_per_day`, `bytes_per_day`: the most that its tasks may read in a day, which begins at midnight UTC.
    - `storage`: the most bytes in its folder.
    - `max_secrets`: the most secrets that it may have. Here null means 5,000.
    - `roots`, `networks`, `secrets`: what its tasks may use besides its own folder, its own secrets and public hosts.
    """

    weight: Annotated[float, Meta(ge=0.01, le=1000)] = 1.0
    tasks: QuotaCount | None = None
    running: QuotaCount | None = None
    submit_rate: PerSecond | None = None
    records_per_day: QuotaCount | None = None
    bytes_per_day: Volume | None = None
    storage: Volume | None = None
    max_secrets: QuotaCount | None = None
    roots: tuple[str, ...] = ()
    networks: tuple[Annotated[str, Meta(extra_json_schema={"format": "cidr"})], ...] = ()
    secrets: tuple[str, ...] = ()


QUOTAS = ("tasks", "running", "submit_rate", "records_per_day", "bytes_per_day", "storage")
GRANTS = ("roots", "networks", "secrets")


class Tenant(msgspec.Struct, kw_only=True):
    """A tenant. `used` estimates its usage of each quota. If its shards cannot start now, `held` says why.

    `warnings` name the regions that lack the change which you have just made.
    """

    name: str
    policy: TenantPolicy
    used: dict[str, int]
    held: str | None = None
    paused: bool = False
    warnings: list[str] = []


class AccessToken(msgspec.Struct, kw_only=True):
    """A token for the API, without its secret value.

    `tenant` is null if it is valid for the whole mesh. `expires_at` is null if it never expires. `last_used_at` is
    accurate to a minute, and null if the token was never used.

    `warnings` name the regions that lack the change which you have just made.
    """

    id: str
    name: str
    role: str
    state: Literal["valid", "expired", "revoked"]
    created_at: str
    expires_at: str | None
    last_used_at: str | None
    tenant: str | None = None
    warnings: list[str] = []


class CreatedAccessToken(AccessToken, kw_only=True):
    """A new token. `token` is shown only once."""

    token: str


class AuditEntry(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A request that changed something, or that was refused because of its token or role.

    A secret that a connector has replaced is recorded too, with its task as `who` and an empty `address`.

    - `who`, `tenant`: the name and tenant of the token. `who` is absent if there was no valid token.
    - `on`: the object of the operation, such as a task.
    - `status`, `node`: the HTTP status of the response, and the name of the node that sent it.
    - `skipped`: the number of earlier requests with this token that changed nothing and were not recorded.
    - `changes`: the old and the new value of each changed field, by JSON pointer.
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
    """Entries of the audit log, the oldest first. `missing` maps each node that did not answer to the reason."""

    entries: list[AuditEntry]
    missing: dict[str, str]


class AuditCheck(msgspec.Struct, kw_only=True):
    """Whether the audit log of a node is unaltered. `sound` is null if the node did not answer."""

    node: str
    sound: bool | None
    entries: int = 0
    reason: str = ""


class SessionCode(msgspec.Struct, kw_only=True):
    """A single-use code that signs a browser in. It is valid for `expires_in` seconds."""

    code: str
    expires_in: float


class SessionKey(msgspec.Struct, kw_only=True):
    """A browser session needs both a cookie and this key, which the web page stores."""

    key: str


class LoginOffer(msgspec.Struct):
    """The available ways to sign in. `oidc` is true if OpenID Connect is set up."""

    oidc: bool


class LoginStart(msgspec.Struct, kw_only=True):
    """The first step of a sign-in. Send the browser to `url`, and check that it comes back with this `state`.

    Keep `verifier` secret until the second step.
    """

    url: str
    state: str
    verifier: str


class LoginCode(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The second step of a sign-in: the `code` that the browser brought back, and the values of the first step."""

    code: str
    verifier: str
    redirect_uri: str

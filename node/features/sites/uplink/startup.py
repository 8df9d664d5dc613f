"""Decides how a node starts as a site: where it listens, and what it does with the token that it was given."""

from msgspec.structs import replace

from collect_node.platform.files import path_exists
from collect_node.schema.access import TenantPolicy
from node.base.data_directory import CannotStart
from node.config.config import KEYS, Address, Config
from node.features.sites.protocol.site_tokens import SiteToken, generate_credential, hash_credential, parse_site_token
from node.features.sites.uplink.state import STATE_FILE, Invitation, SiteState
from node.security.roster import ROSTER_FILE, Roster
from node.spec.tenant_grants import list_upstream_grants


def is_site(config: Config) -> bool:
    return bool(config.upstream.token) or path_exists(config.node.data_dir / STATE_FILE)


def build_policy(config: Config) -> TenantPolicy | None:
    """Return what the tasks of the main mesh may use; None if the node is not a site."""
    section = config.upstream
    grants = list_upstream_grants(section.secrets, section.connections, section.programs)
    return TenantPolicy(roots=section.roots, networks=section.networks, secrets=grants) if is_site(config) else None


def prepare_site(config: Config, *, joins: bool) -> Config:
    """Keep a site off the local network, unless it has or is meant to have other members.

    `joins`: the node was given a token to join a mesh. Raises CannotStart for a damaged token, and BadRoster.
    """
    if config.upstream.token:
        read_token(config.upstream.token)
    mesh = config.mesh
    is_bind_given = mesh.bind is not KEYS["mesh.bind"].default
    expects_members = joins or mesh.seeds or mesh.key_file or mesh.advertise
    if not is_site(config) or expects_members:
        return config
    if len(Roster.load(config.node.data_dir / ROSTER_FILE).list_entries()) > 1:
        return config
    return replace(config, mesh=replace(mesh, mdns=False, bind=mesh.bind if is_bind_given else Address("127.0.0.1", 0)))


def read_token(text: str) -> SiteToken:
    """Parse the value of `--upstream`. Raises CannotStart."""
    try:
        return parse_site_token(text)
    except ValueError as error:
        raise CannotStart(f"--upstream: {error}") from None


def accept_token(state: SiteState, text: str) -> None:
    """Note a token for the next enrollment, unless it is known. Raises CannotStart.

    The buffer and the positions belong to one site of one mesh, so a token for another one is refused.
    """
    token = read_token(text)
    text = token.to_text()
    if hash_credential(text) in state.tokens or (state.invitation and state.invitation.token == text):
        return
    if state.credential and (token.name, token.authority) != (state.name, state.authority):
        other = f"the site {token.name}" if token.name != state.name else "another main mesh"
        rebuilt = ". If the main mesh was rebuilt, run `collect backup restore --settings` there"
        raise CannotStart(
            f"this data directory belongs to the site {state.name}, but the token is for {other}. Use another "
            f"--data-dir, or start without --upstream{rebuilt if token.name == state.name else ''}"
        )
    state.name = token.name
    state.authority = token.authority
    state.token_urls = list(token.urls)
    state.invitation = Invitation(text, generate_credential(token.name))

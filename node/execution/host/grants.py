"""Decides which plugins get an AWS identity or the output of a command.

On a node, a plugin gets them only through a connection, and only if all of this holds: an admin of the whole mesh has
added the connection; `[credentials.NAME]` in node.toml lists it; and that section lists its servers. No option of a
task is consulted. Inside a command such as `collect copy`, a plugin also gets the AWS identity of the caller.
"""

import functools
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from collect_node._plugin.context import AwsKeys
from collect_node._plugin.hosts import is_allowed_host
from collect_node.plugin import Permanent
from node.config.credentials import CredentialsConfig
from node.execution.host.environment import read_original_variables
from node.spec.connections import Connection, list_endpoints, make_connection_key
from node.spec.tenant_grants import DEFAULT
from plugins.files.stores.schemes import get_store_option
from plugins.shared.credentials.aws import CallerIdentity, issue_command_keys, issue_role_keys
from plugins.shared.credentials.commands import SecretCommand
from plugins.shared.credentials.renewal import Renewable
from plugins.shared.network.policy import NODE_POLICY, ProcessPolicy


class Grant(NamedTuple):
    """The credentials that one plugin gets from node.toml or the caller, for the same fields of `PluginContext`."""

    password: Renewable[str] | None = None
    aws_keys: Renewable[AwsKeys] | None = None
    aws_catalogs: Sequence[str] | None = None


_DEFAULT_GRANT = Grant()


class Grants:
    """Hands out AWS identities and passwords from commands. `sections` is the table `[credentials]` of node.toml."""

    def __init__(self, sections: Mapping[str, CredentialsConfig], *, policy: ProcessPolicy = NODE_POLICY) -> None:
        self._sections = sections
        self._policy = policy
        self._grants: dict[tuple[str, str, bool], Grant] = {}

    @property
    def has_sections(self) -> bool:
        """Whether node.toml has any `[credentials.NAME]`, which gives connections an AWS role or a password command."""
        return bool(self._sections)

    def find_grant(self, connection: Connection | None) -> Grant:
        """Return the AWS identity or the password command that a plugin with this connection may use.

        Raises Permanent if the connection names credentials that node.toml does not allow it.
        """
        if connection is not None and connection.spec.credentials:
            return self._require_grant(connection, connection.spec.credentials)
        if self._policy.has_caller_rights and (connection is None or connection.info.granted):
            return Grant(aws_keys=self._caller_keys)
        return _DEFAULT_GRANT if connection is None else Grant(aws_catalogs=())

    @functools.cached_property
    def _caller_keys(self) -> Renewable[AwsKeys]:
        return Renewable("your AWS credentials", CallerIdentity(read_original_variables()).issue_keys)

    def _require_grant(self, connection: Connection, name: str) -> Grant:
        info = connection.info
        section = self._sections.get(name)
        if problem := _find_refusal(connection, name, section):
            raise Permanent(
                f"the connection {info.name!r} may not use the credentials {name!r}: {problem}", code="permission"
            )
        assert section is not None
        is_bucket = get_store_option(info.url) == "s3"
        key = name, make_connection_key(info.tenant, info.name), is_bucket
        if key not in self._grants:
            self._grants[key] = _build_grant(name, section, key[1], is_bucket=is_bucket)
        return self._grants[key]


def _find_refusal(connection: Connection, name: str, section: CredentialsConfig | None) -> str:
    """Say what keeps a connection from using the credentials `name`; "" if it may use them."""
    info = connection.info
    where = f"[credentials.{name}] in node.toml"
    # `granted` is false for a connection that the admin of a tenant has added.
    if not info.granted:
        return "only an admin of the whole mesh can add such a connection"
    if section is None:
        return f"add {where} on each host that has the connection"
    key = make_connection_key(info.tenant, info.name)
    if key not in section.connections:
        return f'add "{key.removesuffix(f"@{DEFAULT}")}" to connections of {where}'

    is_bucket = get_store_option(info.url) == "s3"
    if section.role and not is_bucket:
        return f"a role serves only S3; for a token of RDS, set command of {where}"
    # Without an endpoint the bucket is at AWS itself, so the keys cannot be sent to another server.
    if is_bucket and not connection.spec.options["s3"].get("endpoint"):
        return ""
    foreign = [host for host, _ in list_endpoints(connection.spec) if not is_allowed_host(host, section.hosts)]
    return f'add "{min(foreign)}" to hosts of {where}' if foreign else ""


def _build_grant(name: str, section: CredentialsConfig, connection_key: str, *, is_bucket: bool) -> Grant:
    label = f"the credentials {name!r}"
    environment = read_original_variables()
    command = SecretCommand(label, section.command, environment)
    if not is_bucket:
        return Grant(password=Renewable(label, command.issue_password, section.lifetime), aws_catalogs=())

    issue = functools.partial(issue_command_keys, command)
    if section.role:
        session_name = re.sub(r"[^\w@-]", "-", f"collect-{connection_key}")[:64]  # CloudTrail shows it
        role = {"role": section.role, "external_id": section.external_id, "session_name": session_name}
        issue = functools.partial(issue_role_keys, label, environment, **role)
    return Grant(aws_keys=Renewable(label, issue, section.lifetime), aws_catalogs=section.catalogs)

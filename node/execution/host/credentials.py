"""Reads the connections and secrets that a job may use, and puts them into the options of its plugins."""

import errno
import re
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec

from collect_node._plugin.local_faults import may_be_local
from collect_node.plugin import InvalidOption, Permanent, Plugin, Retryable
from collect_node.schema.access import TenantPolicy
from collect_node.schema.connections import ConnectionInfo
from node.base.problems import Refused
from node.core.protocol.jobs import JobKind
from node.execution.host.grants import Grant
from node.execution.host.job_info import JobInfo
from node.execution.host.plugin_calls import ReplaceSecret
from node.execution.host.plugin_host import PluginHost
from node.execution.host.prepared import PreparedConnection
from node.spec import connections
from node.spec.proxies import require_usable_proxy
from node.spec.tenant_grants import UPSTREAM, explain_grant, may_use_connection, may_use_secret
from plugins.shared.credentials.renewal import Renewable
from plugins.shared.network.net import TaskProxy
from plugins.shared.options.decoding import (
    HOST_REMEDY,
    OptionErrors,
    check_recipients,
    list_recipients,
    resolve_options,
)

_Secret = tuple[str, tuple[str, ...] | None]
"""A value, and the hosts that it is bound to."""
_URL_USER = re.compile(r"[\w+]+://([^:/?@]+)@")


class UsedCredentials(msgspec.Struct, frozen=True):
    """The secrets and connections that a job has read. The jobs that are derived from it share this object.

    Attributes:
        secret_values: The values that must be masked in texts.
        first_connections: Each connection as it was first read, by name.
        first_secrets: The value of each secret as it was first read, by name.
        first_hosts: The hosts to which each of these secrets was bound then.
        command_passwords: The passwords that were obtained by running a command.

    """

    secret_values: set[str] = set()
    first_connections: dict[str, connections.Connection] = {}
    first_secrets: dict[str, str] = {}
    first_hosts: dict[str, tuple[str, ...] | None] = {}
    command_passwords: set[Renewable[str]] = set()


class JobCredentials:
    """The connections and secrets of one job. `secret_values`: the secrets that it has read, to be masked in texts."""

    def __init__(self, info: JobInfo, host: PluginHost, used: UsedCredentials) -> None:
        self._info = info
        self._host = host
        self.used = used
        self.secret_values = used.secret_values

    def read_connection(self, table: Mapping[str, Any]) -> connections.Connection | None:
        """Return the connection that the options of a source or a sink name, if any, and record that the job uses it.

        Raises Retryable if this node lacks it, and Permanent if a tenant's admin has added it but the task is not
        isolated.
        """
        if "connection" not in table:
            return None
        connection = self._host.secrets.read_connection(self._info.job.tenant, table["connection"])
        key = connections.make_connection_key(self._info.job.tenant, connection.info.name)
        is_trusted = connection.info.granted or self._host.secrets.find_env_variable(key)  # as in `collect copy`
        if not (is_trusted or self._info.spec.isolated):  # it could lead beyond the tenant's files and networks
            raise Permanent(
                f"the admin of a tenant has added the connection {connection.info.name!r}, so only isolated tasks may "
                f"use it; apply the task again while the tenant {self._info.job.tenant} exists, or add the connection "
                "with a token for the whole mesh",
                code="permission",
            )
        self.secret_values.update(connections.iter_tunnel_secrets(connection.spec))
        self.used.first_connections.setdefault(table["connection"], connection)
        return connection

    def read_proxy(
        self, name: str, connection: connections.Connection | None, secrets: Mapping[str, Sequence[str] | None]
    ) -> TaskProxy:
        """Return the proxy that a source names, and mask its password in all texts of the job.

        Args:
            name: The option `proxy`.
            connection: The connection of the source, if it has one.
            secrets: The secrets of the source, each with the hosts to which it is bound.

        Raises:
            Retryable: This node does not have the proxy.
            Permanent: The source cannot use it.

        """
        stored = self.read_connection({"connection": name})
        assert stored is not None
        try:
            require_usable_proxy(stored.info, None if connection is None else connection.info)
        except InvalidOption as error:
            raise Permanent(f"{error}; {error.remedy}", code="options") from None

        url = urlsplit(stored.spec.url)
        proxy = TaskProxy(
            name=name,
            scheme=url.scheme,
            host=url.hostname or "",
            port=url.port or 0,
            user=unquote(url.username or ""),
            password=stored.spec.password or "",
            tls_only_hosts=frozenset(host for hosts in secrets.values() for host in hosts or ()),
        )
        if proxy.password:
            self.secret_values.update((proxy.password, proxy.encode_login()))
        return proxy

    def find_grant(self, connection: connections.Connection | None) -> Grant:
        """Return the AWS identity or the password command that a plugin with this connection may use; see `grants`.

        Their values are masked in the job's texts from now on. At a site, it raises Retryable unless the site's owner
        allows the connection.
        """
        if connection is not None and self._info.job.tenant == UPSTREAM:
            self._require_site_connection(connection.info.name)
        grant = self._host.grants.find_grant(connection)
        if renewed := grant.password or grant.aws_keys:
            renewed.add_to_mask(self.secret_values)
        return grant

    def _require_site_connection(self, name: str) -> None:
        if not may_use_connection(self._info.job.policy or TenantPolicy(), name):
            remedy = explain_grant(UPSTREAM, "connections", name)
            raise Retryable(f"the site does not allow the connection {name!r}; {remedy}", code="permission")

    async def prefetch_password(self, table: Mapping[str, Any]) -> None:
        """Run the password command of the connection in these options, so that `fill_password` need not block."""
        if "connection" not in table or not self._host.grants.has_sections:
            return
        if password := self.find_grant(self.read_connection(table)).password:
            await password.fetch()

    def fill_password(self, connection: connections.Connection, password: Renewable[str]) -> connections.Connection:
        """Return the connection with the password that its command has printed."""
        self.used.command_passwords.add(password)
        return connections.fill_password(connection, password.read())

    def resolve_options(
        self,
        plugin_class: type[Plugin],
        table: Mapping[str, Any],
        reserved_keys: frozenset[str],
        connection: connections.Connection | None,
    ) -> tuple[Any, dict[str, Sequence[str] | None]]:
        """Decode the options of a plugin, with its connection and its secrets filled in.

        Returns the options, and a map from each secret value to the hosts that it may be sent to (None for all). Raises
        Permanent if an option is invalid, or if a secret would go to another host.
        """
        credentials: dict[str, str] = {}
        secrets: dict[str, Sequence[str] | None] = {}
        if connection is not None:
            prepared = self._host.prepared.ensure_connection(self._info.job.tenant, connection)
            table = self._apply_connection(plugin_class, table, prepared)
            credentials = prepared.credentials
            secrets.update(prepared.secrets)
            self.secret_values.update(secrets)

        given = {key: value for key, value in table.items() if key not in reserved_keys}
        used: dict[str, _Secret] = {}
        try:
            options = resolve_options(
                plugin_class.Options, given, lambda name: credentials.get(name) or self._read_secret(used, name)
            )
        except OptionErrors as error:
            remedy = f"run `collect plugins show {table['plugin']}` to see its options"
            if may_be_local(error):  # the options are valid, but need a package
                remedy = error.problems[0].remedy or remedy
            raise Permanent(f"{error}; {remedy}", code="options") from None

        for name, (value, hosts) in used.items():
            reason = None if hosts is None else check_recipients(name, hosts, list_recipients(plugin_class, options))
            if reason:
                raise Permanent(f"{reason}; {HOST_REMEDY}", code="secret")
            # None stands for any host. If the same value is restricted to some hosts already, keep that restriction.
            secrets[value] = secrets.get(value) or hosts

        user = _URL_USER.match(str(table["url"])) if "url" in table else None
        if user:
            # The user name is shown anyway; masking it would reveal the password.
            self.secret_values.discard(unquote(user[1]))
        return options, secrets

    def _apply_connection(
        self, plugin_class: type[Plugin], table: Mapping[str, Any], prepared: PreparedConnection
    ) -> dict[str, Any]:
        """Return the options of a plugin, with the address and the options of its connection added.

        Raises Permanent if the address has changed since the task stored its position, or during this run.
        """
        info = prepared.connection.info
        if connections.has_moved(dict(table), info) and self._info.keeps_state:
            refresh = self._info.suggest_rerun(all_targets=True)
            raise Permanent(
                f"the connection {info.name!r} now leads to {info.url}, but the task has its position from "
                f"{table['connection_url'].partition('#')[0]}",
                remedy=("change the connection back, or ", refresh, " to collect everything again"),
                code="connection",
            )
        # A small run that has stored nothing begins again at the new address, as after an outage of the old one.
        job = self._info.job
        has_moved_in_job = info.moved_ms != self.used.first_connections[table["connection"]].info.moved_ms
        if job.key.kind != JobKind.SOLO or job.resume is not None or has_moved_in_job:
            self._refuse_moved_connection(info)

        try:
            bound = connections.bind_table(dict(table), info, plugin_class)
            return connections.add_options(bound, prepared.options)
        except InvalidOption as error:
            raise Permanent(f"{error}; {error.remedy}", code="options") from None

    def refuse_moved_connections(self) -> None:
        """Raise Permanent if the address of a connection that the job has read was changed during this run.

        A task that keeps state between runs is exempt, as `_apply_connection` compares its address instead.
        """
        for connection in self.used.first_connections.values():
            self._refuse_moved_connection(connection.info)

    def _refuse_moved_connection(self, info: ConnectionInfo) -> None:
        if 0 < self._info.job.load_ms < info.moved_ms and not self._info.keeps_state:
            raise Permanent(
                f"the connection {info.name!r} was changed during this run; "
                f"start a new run with `{self._info.suggest_rerun('run').command}`",
                code="connection",
            )

    def read_first_secret(self, name: str) -> str:
        """Return the value that a secret had when this job first read it."""
        return self.used.first_secrets.get(name) or self._read_secret({}, name)

    def read_secret_hosts(self, name: str) -> Sequence[str] | None:
        """Return the hosts to which a secret is bound; None if it may go to all."""
        used: dict[str, _Secret] = {}
        self._read_secret(used, name)
        return used[name][1]

    def _read_secret(self, used: dict[str, _Secret], name: str) -> str:
        """Return the value of a secret, and add it to `used` with its hosts."""
        tenant = self._info.job.tenant
        policy = self._info.job.policy
        if self._info.spec.isolated and not (policy and may_use_secret(tenant, policy, name)):
            remedy = explain_grant(tenant, "secrets", name)
            raise Permanent(f"the tenant {tenant} may not use the secret {name!r}; {remedy}", code="secret")

        value, hosts = used[name] = used.get(name) or self._host.secrets.get_with_hosts(name)
        self.secret_values.update(connections.iter_credential_forms(value))
        self.used.first_secrets.setdefault(name, value)
        self.used.first_hosts.setdefault(name, hosts)
        return value

    async def replace_secret(self, table: Mapping[str, Any], path: Sequence[str | int], value: str, task: str) -> bool:
        """Store a new value for the secret that the option at `path` in a plugin's table refers to.

        Returns False if that option is not a secret, or if the task is isolated.
        """
        reference: Any = table
        for key in path:
            reference = reference[key]
        if self._info.spec.isolated or not isinstance(reference, dict):
            return False

        self.secret_values.add(value)
        if self._host.ask is not None:
            try:
                await self._host.ask(ReplaceSecret(reference["secret"], value, task))
            except Refused as refused:
                if refused.problem.status == 403:
                    raise PermissionError(errno.EPERM, refused.problem.detail) from None
            else:
                return True
        self._host.secrets.replace_value(reference["secret"], value)
        return True

    def has_outdated_credentials(self) -> bool:
        """Check whether a connection or a secret has changed since this job first read it."""
        secrets = self._host.secrets
        tenant = self._info.job.tenant
        try:
            if any(secrets.get(name) != old for name, old in self.used.first_secrets.items()):
                return True
            first_connections = self.used.first_connections.items()
            return any(secrets.read_connection(tenant, name).spec != old.spec for name, old in first_connections)
        except Retryable:  # it is being replaced, or was deleted
            return True

    def are_all_current(self) -> bool:
        """Check that a new job would get exactly the same secrets and connections, with the same hosts and rights."""
        used = self.used
        if used.command_passwords:  # they may have expired
            return False
        secrets = self._host.secrets
        try:
            for name, value in used.first_secrets.items():
                if secrets.get_with_hosts(name) != (value, used.first_hosts[name]):
                    return False
            for name, connection in used.first_connections.items():
                if secrets.read_connection(self._info.job.tenant, name) != connection:
                    return False
        except Retryable:  # it is being replaced, or was deleted
            return False
        return True

    def discard_command_passwords(self) -> bool:
        """Forget the passwords that commands have printed, so that they are fetched again. Return whether any exist."""
        for password in self.used.command_passwords:
            password.discard()
        return bool(self.used.command_passwords)

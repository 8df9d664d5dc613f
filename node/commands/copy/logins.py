"""Gives the source and the sinks of a task file the caller's credentials, and asks for a password that is missing."""

import copy
import sys

from collect_node.schema.connections import ConnectionSpec
from node.commands.copy.arguments import DraftTask, Table, add_download_login, extract_secrets
from node.commands.copy.files import hash_value
from node.commands.copy.job import list_sinks
from node.commands.copy.messages import CopyFailed, format_message
from node.commands.copy.proxies import resolve_proxies
from node.commands.logins.passwords import MAX_PROMPTS, complete_connection, describe_password_sources, prompt_password
from node.core.scheduling.eligibility import find_secret_names
from node.spec.targets import get_list_source
from plugins.catalog.registry import Registry
from plugins.files.stores.schemes import get_store_option

_LOGIN_KEYS = frozenset({"connection", "password", "auth", "login"})
"""With one of these, or with a secret, the file itself says how to log in."""


def add_logins(draft: DraftTask, registry: Registry) -> DraftTask:
    """Return a copy of a task from a file, with the caller's credentials for its URLs. Raises UsageError.

    They are found as for a URL on the command line, for example in `~/.pgpass` or `~/.aws/credentials`.
    Keeps the login of each URL in `draft.connections`, where a password from a prompt can replace it.
    """
    completed = DraftTask(
        table=copy.deepcopy(draft.table), file=draft.file, due=draft.due, has_default_mode=draft.has_default_mode
    )
    completed.named = resolve_proxies(completed.table)
    endpoints = [("source", completed.table.get("source")), *(("sink", sink) for sink in list_sinks(completed.table))]
    for role, table in [*endpoints, ("source", get_list_source(completed.table))]:
        # The table is absent or malformed, which the check of the task reports, or the file gives it a login itself.
        if not isinstance(table, dict) or table.keys() & _LOGIN_KEYS or find_secret_names([table]):
            continue

        address = str(table.get("url") or table.get("path"))
        plugin = registry.find_plugin(role, str(table.get("plugin")))
        if plugin and "://" in address:
            options = _find_login_options(table, address, draft.connections)
            # An option that the plugin does not have would make the task invalid.
            if options and options.keys() <= set(plugin.Options.__struct_fields__):
                table.update(options)
                # All secrets go into one environment, so each address needs names of its own.
                extract_secrets(completed, role, table, registry, prefix=f"login_{hash_value(address)}")
    add_download_login(completed, registry)
    return completed


def _find_login_options(table: Table, address: str, logins: dict[str, ConnectionSpec]) -> Table:
    """Return the options that give a source or sink the caller's credentials for its address.

    The URL stays as it is written, except that it gets the user to whom the password belongs.
    """
    given = {name: table[name] for name in ("headers", get_store_option(address)) if name in table}
    if not all(isinstance(value, dict) for value in given.values()):
        return {}  # the check of the task reports it

    # After a refused login, `logins` has the password that the user has entered.
    password = logins[address].password if address in logins else None
    login = logins[address] = complete_connection(ConnectionSpec(url=address, password=password, options=given))
    options = {name: value for name, value in login.options.items() if value and value != given.get(name)}
    if login.password:
        options["password"] = login.password
        # The URL names no user, and one was found elsewhere, for example in PGUSER.
        if "@" in login.url and "@" not in address:
            options["url"] = f"{login.url.partition('@')[0]}@{address.partition('://')[2]}"
            # The prompt stores its password under the URL with the user, so that entry comes first.
            options["password"] = logins.setdefault(options["url"], login).password
    return options


def ask_for_password(error: CopyFailed, login: ConnectionSpec | None, prompts: int) -> ConnectionSpec:
    """Return the login with the password that the user enters, if a server has refused it. Otherwise raise the error.

    `prompts`: how often the user has been asked before.
    """
    if error.reason != "credentials" or login is None:
        raise error
    if prompts and sys.stderr.isatty():
        print(format_message(str(error)), file=sys.stderr)

    completed = None if prompts == MAX_PROMPTS else prompt_password(login)
    if completed is None:
        text = "; ".join(filter(None, [str(error), describe_password_sources(login.url)]))
        raise CopyFailed(text, error.reason, fault=error.fault) from None
    return completed

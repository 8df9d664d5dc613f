"""Opens the plugins of one job in the process of a command, without a node."""

import contextlib
import os
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import msgspec

from node.commands.terminal.failures import CommandError, sanitize_text
from plugins.shared.network.policy import NODE_POLICY, ProcessPolicy

if TYPE_CHECKING:
    from node.config.config import Config
    from node.core.protocol.jobs import Job, JobStep
    from node.execution.host.plugins import JobPlugins


@contextlib.asynccontextmanager
async def open_job(
    job: "Job", config: "Config", connections: dict[str, str], step: "JobStep", *, policy: ProcessPolicy = NODE_POLICY
) -> AsyncIterator["JobPlugins"]:
    """Set up the plugins of a job as a node that starts here would. An error in the block becomes a CommandError.

    `connections`: see `export_connections`. `step`: what an error message begins with.
    """
    from node.execution.host.fallbacks import locate_error
    from node.execution.host.grants import Grants
    from node.execution.host.plugin_context import PluginCounters
    from node.execution.host.plugin_host import PluginHost
    from node.execution.host.plugins import JobPlugins
    from node.execution.host.programs import list_programs
    from node.execution.host.roots import build_roots
    from node.execution.host.sandbox import Sandboxes
    from node.execution.host.secrets import Secrets
    from node.execution.jobs.failures import classify_error
    from node.job_catalog import create_targets_source
    from node.security.data_keys import load_secrets_cipher
    from plugins.catalog.registry import Registry
    from plugins.http.session import SessionPool
    from plugins.shared.network.net import NetworkRules

    rules = NetworkRules(**msgspec.structs.asdict(config.network), policy=policy)
    web = SessionPool(rules)
    roots = build_roots(config)
    sandboxes = Sandboxes(roots, rules)
    host = PluginHost(
        registry=Registry.from_entry_points(),
        roots=roots,
        sandboxes=sandboxes,
        secrets=Secrets(config.node.data_dir / "secrets", os.environ | connections, cipher=load_secrets_cipher(config)),
        metrics=PluginCounters().get_metrics,
        log=_print_rotation,
        http=web.get_session,
        network=rules,
        create_targets_source=create_targets_source,
        programs=list_programs(config),
        functions=config.exec.functions,
        grants=Grants(config.credentials, policy=policy),
    )
    try:
        plugins = JobPlugins(job, host)
        try:
            yield plugins
        except Exception as error:  # noqa: BLE001 -- a plugin may raise anything
            fault = classify_error(error, step, plugins.credentials.secret_values)
            location = "" if fault.expected else f"\n  at {locate_error(error)}"
            raise CommandError(sanitize_text(fault.message) + location) from None
    finally:
        await web.close()
        await sandboxes.close()


def _print_rotation(event: str, /, **fields: Any) -> None:
    """Print what has become of a rotated token. A command shows no other line of a job's log."""
    from node.execution.host.rotation import ROTATION_EVENT

    if event == ROTATION_EVENT:
        print(fields["text"], file=sys.stderr, flush=True)

"""`collect-node`: start a node and run it until it receives a stop signal."""

import asyncio
import gc
import logging
import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from collect_node.platform import find_unsupported
from collect_node.platform.loops import handle_signal, list_stop_signals, run_loop
from collect_node.platform.machine import is_root_user
from collect_node.platform.processes import replace_process
from node.commands.cli.node_flags import (
    JOIN_VARIABLE,
    UPSTREAM_VARIABLE,
    NodeFlags,
    parse_flags,
    read_join_token,
    run_setup,
    strip_join_token,
)
from node.commands.terminal.startup import announce_start
from node.config.config import Config, ConfigError, load_config
from node.startup.systemd import extend_watchdog, feed_watchdog, notify_systemd

if TYPE_CHECKING:
    from node.startup.app import NodeApp

ROOT_WARNING = (
    "this node runs as root, so its plugins and programs can do anything on this host; give it a user of its own"
)


def main(argv: Sequence[str] | None = None) -> None:
    """Run the console script. Exit codes: 0 after an orderly stop, 1 after a failure, 2 if the node cannot start."""
    flags = parse_flags(sys.argv[1:] if argv is None else argv)
    if problem := find_unsupported("run a node"):
        print(problem, file=sys.stderr)
        sys.exit(2)

    # Every user of the host can read a command line. So the process starts again, with its tokens in the environment.
    tokens = {JOIN_VARIABLE: flags.join, UPSTREAM_VARIABLE: flags.settings.get("upstream.token")}
    given = {name: token for name, token in tokens.items() if token is not None}
    if given and argv is None:
        os.environ.update(given)
        replace_process(strip_join_token(sys.orig_argv), os.environ)

    if flags.init or flags.check or flags.verify or flags.new_key or flags.found_mesh:  # these flags start no node
        sys.exit(run_setup(flags, os.environ))

    try:
        config = load_config(flags.config, os.environ, flags.settings)
    except ConfigError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
    configure_logging(config)
    sys.exit(_run_node(config, flags))


def _run_node(config: Config, flags: NodeFlags) -> int:
    announce_ready = announce_start(config.http.bind.port)

    from node.base.tuning import check_open_file_limit, tune_interpreter
    from node.execution.workers.spawning import run_workers_in_background

    tune_interpreter()
    run_workers_in_background()

    from node.base.data_directory import CannotStart
    from node.features.sites.uplink.startup import prepare_site
    from node.mesh.membership.join_server import JoinFailed
    from node.mesh.transport.base import CannotBind
    from node.mesh.transport.gate import InsecureLibzmq
    from node.security.join_tokens import BadToken
    from node.security.keys import BadKey
    from node.security.roster import BadRoster
    from state.storage.log import LogDamaged, UnreadableStorage

    refusals = (CannotStart, BadKey, BadRoster, BadToken, CannotBind, JoinFailed, InsecureLibzmq, UnreadableStorage)
    try:
        check_open_file_limit()
        token = read_join_token(flags, os.environ)
        os.environ.pop(JOIN_VARIABLE, None)  # the workers need no token
        os.environ.pop(UPSTREAM_VARIABLE, None)
        config = prepare_site(config, joins=token is not None)
        return run_loop(_serve_until_stopped(config, token, announce_ready, salvage=flags.salvage))
    except refusals as error:
        print(f"collect-node: {error}", file=sys.stderr)
        return 2
    except LogDamaged as error:
        print(
            f"collect-node: {error}.\nNothing was changed. If other nodes hold copies, start with --salvage: this node "
            "keeps its intact entries and fetches the rest from them. Without copies, the entries in the damaged part "
            "are lost.",
            file=sys.stderr,
        )
        return 2
    except OSError as error:
        print(f"collect-node: {error} (the data directory is {config.node.data_dir})", file=sys.stderr)
        return 1
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and "start new thread" not in str(error):
            raise
        print(
            f"collect-node: {error!r}: this process has reached its limit of memory or threads; raise the limit "
            "(ulimit -v, ulimit -u, or that of its container)",
            file=sys.stderr,
        )
        return 1


async def _serve_until_stopped(
    config: Config, token: str | None, announce_ready: Callable[[], None], *, salvage: bool
) -> int:
    """Run the node, and start it again whenever it needs a new address or boot. Returns the exit code."""
    from node.base.tuning import MAX_NODE_SWEEP_BLOCKS, freeze_loaded_objects, schedule_garbage_sweeps
    from node.mesh.membership.own_address import OwnAddress
    from node.startup.app import NodeApp

    own_address = OwnAddress()
    app = NodeApp(config, join=token, salvage=salvage, own_address=own_address)
    stop = asyncio.Event()
    for number in list_stop_signals():
        handle_signal(number, stop.set)
    await _start_node(app)
    feed_watchdog(asyncio.get_running_loop())
    schedule_garbage_sweeps(asyncio.get_running_loop().call_later, MAX_NODE_SWEEP_BLOCKS)

    while True:
        freeze_loaded_objects()
        announcing = asyncio.create_task(_announce_when_ready(app, announce_ready))
        await app.wait_for_restart(stop)
        announcing.cancel()
        announce_ready()
        if stop.is_set() or app.stop_conditions.failure:
            return await _stop_node(app)

        announce_ready = announce_start(config.http.bind.port)
        with extend_watchdog():
            await app.stop()
            app = NodeApp(config, join=token, own_address=own_address, online_since=app.online_since)
            gc.unfreeze()  # or the state of the stopped node would stay in memory
            gc.collect()
            await _start_node(app)


async def _start_node(app: "NodeApp") -> None:
    import structlog

    from node.startup.app import NO_ROOT_WARNING

    started = await app.start()
    kind = "a new mesh" if started.founded else f"mesh {started.cluster.mesh_id}"
    sys.stdout.write(  # in one write: other threads log to the same stream, and programs parse these lines
        f"collect-node {app.version} {app.config.node.name} ({app.me}) in {kind}\n"
        f"http  {app.url}\nmesh  {app.membership.address}\n"
        "join others with:  the command that `collect token join` prints\n"
    )
    sys.stdout.flush()
    if "default" not in app.config.roots:
        print(NO_ROOT_WARNING, file=sys.stderr)
    if is_root_user():
        structlog.get_logger().warning(ROOT_WARNING)
    notify_systemd("READY=1")


async def _announce_when_ready(app: "NodeApp", announce_ready: Callable[[], None]) -> None:
    while not app.health.is_authoritative:  # until then, it refuses requests about unknown tasks
        await asyncio.sleep(0.05)
    announce_ready()


async def _stop_node(app: "NodeApp") -> int:
    notify_systemd("STOPPING=1")
    if (failure := app.stop_conditions.failure) is not None:
        await app.stop(leave=False)
        print(f"collect-node: {failure}.", file=sys.stderr)
        return 1
    print("leaving the mesh", flush=True)
    await app.stop(resign=True)
    return 0


def configure_logging(config: Config) -> None:
    """Write all logs to standard error as text or JSON, including the logs of other libraries."""
    import structlog

    from node.base.logs import mask_fields

    level = getattr(logging, config.log.level.upper())
    shared: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if config.log.format == "json"
        else structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(),
            exception_formatter=structlog.dev.plain_traceback,  # no local variables: they may hold secrets
        )
    )
    output: list[structlog.typing.Processor] = [
        structlog.processors.format_exc_info,
        lambda _logger, _method, fields: mask_fields(fields),
        renderer,
    ]
    structlog.configure(
        processors=[*shared, *output],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(foreign_pre_chain=shared, processors=[
            structlog.stdlib.ProcessorFormatter.remove_processors_meta, *output])
    )  # fmt: skip
    logging.basicConfig(level=max(level, logging.WARNING), handlers=[handler], force=True)


if __name__ == "__main__":
    main()

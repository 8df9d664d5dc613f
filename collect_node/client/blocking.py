"""The synchronous client. It has the methods of the asynchronous one, with their signatures and docstrings.

Each call runs in an event loop and a thread of its own, and closes its connections when it returns. Nothing stays open
between two calls, so a client works inside a running event loop, in several threads at once, and after a fork.
"""

import asyncio
import contextlib
import copy
import functools
import ssl
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Concatenate, ParamSpec, Self, Unpack

from collect_node.client.client import AsyncClient
from collect_node.client.connection import TIMEOUT, RequestOptions, T

P = ParamSpec("P")


class _LoopThread:
    """An event loop in another thread. `close` cancels what still runs in it, and then awaits `cleanup`."""

    def __init__(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        self._stop = asyncio.Event()
        started: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(target=self._serve, args=(started, cleanup), name="collect", daemon=True)
        self._thread.start()
        self._loop = started.result()

    def _serve(self, started: "Future[asyncio.AbstractEventLoop]", cleanup: Callable[[], Awaitable[None]]) -> None:
        async def wait_for_stop() -> None:
            started.set_result(asyncio.get_running_loop())
            await self._stop.wait()
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await cleanup()

        try:
            asyncio.run(wait_for_stop())
        except OSError as error:  # no file descriptor is left for the loop
            started.set_exception(error)

    def run(self, call: Callable[[], Awaitable[T]]) -> T:
        async def await_call() -> T:
            return await call()

        return asyncio.run_coroutine_threadsafe(await_call(), self._loop).result()

    def close(self) -> None:
        if self._thread.is_alive() and not sys.is_finalizing():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()


@contextlib.contextmanager
def _open_call(owner: "Client") -> Iterator[tuple[AsyncClient, _LoopThread]]:
    """Provide a client and a loop for one call. The next call starts with the nodes that this one has learned."""
    client = copy.copy(owner.prototype)
    with contextlib.closing(_LoopThread(client.close)) as loop:
        try:
            yield client, loop
        finally:
            owner.prototype._urls = client.urls  # noqa: SLF001 -- the two classes are one client


def _wrap_call(
    method: Callable[Concatenate[AsyncClient, P], Awaitable[T]],
) -> Callable[Concatenate["Client", P], T]:
    @functools.wraps(method)
    def call_method(owner: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        with _open_call(owner) as (client, loop):
            return loop.run(lambda: method(client, *args, **kwargs))

    return call_method


def _wrap_iterator(
    method: Callable[Concatenate[AsyncClient, P], AsyncIterator[T]],
) -> Callable[Concatenate["Client", P], Generator[T, None, None]]:
    @functools.wraps(method)
    def iterate_method(owner: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Generator[T, None, None]:
        with _open_call(owner) as (client, loop), contextlib.suppress(StopAsyncIteration):
            items = method(client, *args, **kwargs)
            while True:
                yield loop.run(items.__anext__)

    return iterate_method


class Client:
    """A blocking client, which submits, runs and controls the tasks of a mesh.

    It has all methods of `AsyncClient`, with the same arguments, results and errors. Call them without `await`, and
    iterate with a plain `for`. Callbacks such as `on_progress` are called in another thread.

    It need not be closed, and works in Jupyter, in several threads at once, and after a fork. Each call opens a new
    connection, so use `AsyncClient` for thousands of calls. `async with Client()` gives you one.

    Args:
        urls: The URL of one node, or the URLs of several nodes in the order in which to try them. By default, as for
            `collect`, it is `COLLECT_URL`, then the current context, and then `http://127.0.0.1:8700`.
        token: The bearer token. By default it is `COLLECT_TOKEN`, and then that of the context or of
            `collect access login`. Pass an empty string to use none of them. You need no token for a node that the same
            user runs on this host.
        token_file: A file with the token, in place of `token`. It is read again if a node refuses the token.
        context: The name of a context in `~/.config/collect/contexts.toml`.
        timeout: The seconds to wait for the response of one node. The default is 20.
        tls: The TLS settings for `https` URLs. By default, the certificates that the system trusts are accepted.

    Raises:
        InvalidInput: `urls` is empty, or a URL, the token or the context is invalid.

    Examples:
        ```python
        from collect_node import Client

        task = {
            "name": "orders",
            "source": {"plugin": "csv", "path": "orders.csv"},
            "sink": {"plugin": "jsonl", "path": "out/orders"},
        }
        result = Client().run(task, timeout=600)
        print(result.state, result.records)
        ```

    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        token_file: Path | None = None,
        context: str | None = None,
        timeout: float = TIMEOUT,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.prototype = AsyncClient(urls, token, token_file=token_file, context=context, timeout=timeout, tls=tls)
        """Holds the settings and the known nodes. Each call uses a copy of it."""

    @property
    def urls(self) -> list[str]:
        """The URLs of the known nodes, in the order in which they are tried."""
        return self.prototype.urls

    @property
    def url(self) -> str:
        """The URL of the node that answered last."""
        return self.prototype.url

    def close(self) -> None:
        """Do nothing, because each call closes its own connections."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> AsyncClient:
        return self.prototype

    async def __aexit__(self, *_: object) -> None:
        await self.prototype.close()

    def request(self, method: str, path: str, shape: type[T], **options: Unpack[RequestOptions]) -> T:
        """Send any request to the API. See `AsyncClient.request`."""
        with _open_call(self) as (client, loop):
            return loop.run(lambda: client.request(method, path, shape, **options))

    stream_events = _wrap_iterator(AsyncClient.stream_events)
    submit = _wrap_call(AsyncClient.submit)
    apply = _wrap_call(AsyncClient.apply)
    run = _wrap_call(AsyncClient.run)
    start_run = _wrap_call(AsyncClient.start_run)
    wait = _wrap_call(AsyncClient.wait)
    apply_task = _wrap_call(AsyncClient.apply_task)
    find_task_by_spec = _wrap_call(AsyncClient.find_task_by_spec)
    list_edit_losses = _wrap_call(AsyncClient.list_edit_losses)
    check_removed_sinks = _wrap_call(AsyncClient.check_removed_sinks)
    submit_task = _wrap_call(AsyncClient.submit_task)
    submit_with_sinks = _wrap_call(AsyncClient.submit_with_sinks)
    submit_bulk = _wrap_call(AsyncClient.submit_bulk)
    list_batches = _wrap_call(AsyncClient.list_batches)
    get_batch = _wrap_call(AsyncClient.get_batch)
    wait_for_batch = _wrap_call(AsyncClient.wait_for_batch)
    plan_task = _wrap_call(AsyncClient.plan_task)
    try_task = _wrap_call(AsyncClient.try_task)
    list_tasks = _wrap_call(AsyncClient.list_tasks)
    iter_tasks = _wrap_iterator(AsyncClient.iter_tasks)
    get_task = _wrap_call(AsyncClient.get_task)
    find_tasks = _wrap_call(AsyncClient.find_tasks)
    explain_task = _wrap_call(AsyncClient.explain_task)
    diff = _wrap_call(AsyncClient.diff)
    start_diff = _wrap_call(AsyncClient.start_diff)
    get_diff = _wrap_call(AsyncClient.get_diff)
    cancel_diff = _wrap_call(AsyncClient.cancel_diff)
    list_runs = _wrap_call(AsyncClient.list_runs)
    list_shards = _wrap_call(AsyncClient.list_shards)
    preview_shards = _wrap_call(AsyncClient.preview_shards)
    get_coverage = _wrap_call(AsyncClient.get_coverage)
    get_task_log = _wrap_call(AsyncClient.get_task_log)
    get_report = _wrap_call(AsyncClient.get_report)
    list_errors = _wrap_call(AsyncClient.list_errors)
    list_dead_letters = _wrap_call(AsyncClient.list_dead_letters)
    list_targets = _wrap_call(AsyncClient.list_targets)
    format_task = _wrap_call(AsyncClient.format_task)
    summarize_failures = _wrap_call(AsyncClient.summarize_failures)
    export_records = _wrap_call(AsyncClient.export_records)
    control_task = _wrap_call(AsyncClient.control_task)
    cancel_run = _wrap_call(AsyncClient.cancel_run)
    control_tasks = _wrap_call(AsyncClient.control_tasks)
    control_tenant = _wrap_call(AsyncClient.control_tenant)
    update_task = _wrap_call(AsyncClient.update_task)
    replace_task = _wrap_call(AsyncClient.replace_task)
    delete_task = _wrap_call(AsyncClient.delete_task)
    set_cursor = _wrap_call(AsyncClient.set_cursor)
    reset_state = _wrap_call(AsyncClient.reset_state)
    mark_run_normal = _wrap_call(AsyncClient.mark_run_normal)
    get_streams = _wrap_call(AsyncClient.get_streams)
    list_streams = _wrap_call(AsyncClient.list_streams)
    plan_edit = _wrap_call(AsyncClient.plan_edit)
    backfill_task = _wrap_call(AsyncClient.backfill_task)
    group_dead_letters = _wrap_call(AsyncClient.group_dead_letters)
    discard_dead_letters = _wrap_call(AsyncClient.discard_dead_letters)
    add_site = _wrap_call(AsyncClient.add_site)
    list_sites = _wrap_call(AsyncClient.list_sites)
    get_site = _wrap_call(AsyncClient.get_site)
    relabel_site = _wrap_call(AsyncClient.relabel_site)
    revoke_site = _wrap_call(AsyncClient.revoke_site)
    get_cluster = _wrap_call(AsyncClient.get_cluster)
    get_overview = _wrap_call(AsyncClient.get_overview)
    get_history = _wrap_call(AsyncClient.get_history)
    list_placements = _wrap_call(AsyncClient.list_placements)
    get_node_health = _wrap_call(AsyncClient.get_node_health)
    diagnose_nodes = _wrap_call(AsyncClient.diagnose_nodes)
    control_node = _wrap_call(AsyncClient.control_node)
    drain_node = _wrap_call(AsyncClient.drain_node)
    list_node_dependents = _wrap_call(AsyncClient.list_node_dependents)
    forget_node = _wrap_call(AsyncClient.forget_node)
    revoke_node = _wrap_call(AsyncClient.revoke_node)
    readmit_node = _wrap_call(AsyncClient.readmit_node)
    list_revoked_nodes = _wrap_call(AsyncClient.list_revoked_nodes)
    list_plugins = _wrap_call(AsyncClient.list_plugins)
    get_openapi = _wrap_call(AsyncClient.get_openapi)
    list_settings = _wrap_call(AsyncClient.list_settings)
    get_setting = _wrap_call(AsyncClient.get_setting)
    change_settings = _wrap_call(AsyncClient.change_settings)
    roll_back_settings = _wrap_call(AsyncClient.roll_back_settings)
    list_setting_revisions = _wrap_call(AsyncClient.list_setting_revisions)
    list_tenants = _wrap_call(AsyncClient.list_tenants)
    get_tenant = _wrap_call(AsyncClient.get_tenant)
    create_tenant = _wrap_call(AsyncClient.create_tenant)
    update_tenant = _wrap_call(AsyncClient.update_tenant)
    delete_tenant = _wrap_call(AsyncClient.delete_tenant)
    acquire_lock = _wrap_call(AsyncClient.acquire_lock)
    get_lock = _wrap_call(AsyncClient.get_lock)
    release_lock = _wrap_call(AsyncClient.release_lock)
    list_conflicts = _wrap_call(AsyncClient.list_conflicts)
    dismiss_conflict = _wrap_call(AsyncClient.dismiss_conflict)
    list_resources = _wrap_call(AsyncClient.list_resources)
    acquire_permit = _wrap_call(AsyncClient.acquire_permit)
    release_permit = _wrap_call(AsyncClient.release_permit)
    list_alerts = _wrap_call(AsyncClient.list_alerts)
    send_alert = _wrap_call(AsyncClient.send_alert)
    acknowledge_alert = _wrap_call(AsyncClient.acknowledge_alert)
    resolve_alert = _wrap_call(AsyncClient.resolve_alert)
    test_receiver = _wrap_call(AsyncClient.test_receiver)
    list_silences = _wrap_call(AsyncClient.list_silences)
    create_silence = _wrap_call(AsyncClient.create_silence)
    end_silence = _wrap_call(AsyncClient.end_silence)
    create_access_token = _wrap_call(AsyncClient.create_access_token)
    list_access_tokens = _wrap_call(AsyncClient.list_access_tokens)
    revoke_access_token = _wrap_call(AsyncClient.revoke_access_token)
    start_login = _wrap_call(AsyncClient.start_login)
    finish_login = _wrap_call(AsyncClient.finish_login)
    create_session_code = _wrap_call(AsyncClient.create_session_code)
    create_join_token = _wrap_call(AsyncClient.create_join_token)
    list_join_tokens = _wrap_call(AsyncClient.list_join_tokens)
    withdraw_join_token = _wrap_call(AsyncClient.withdraw_join_token)
    rotate_key = _wrap_call(AsyncClient.rotate_key)
    list_connectors = _wrap_call(AsyncClient.list_connectors)
    get_connector = _wrap_call(AsyncClient.get_connector)
    install_connector = _wrap_call(AsyncClient.install_connector)
    remove_connector = _wrap_call(AsyncClient.remove_connector)
    list_functions = _wrap_call(AsyncClient.list_functions)
    send_code = _wrap_call(AsyncClient.send_code)
    get_code = _wrap_call(AsyncClient.get_code)
    list_secrets = _wrap_call(AsyncClient.list_secrets)
    store_secret = _wrap_call(AsyncClient.store_secret)
    delete_secret = _wrap_call(AsyncClient.delete_secret)
    list_connections = _wrap_call(AsyncClient.list_connections)
    get_connection = _wrap_call(AsyncClient.get_connection)
    add_connection = _wrap_call(AsyncClient.add_connection)
    test_connection = _wrap_call(AsyncClient.test_connection)
    remove_connection = _wrap_call(AsyncClient.remove_connection)
    read_audit_log = _wrap_call(AsyncClient.read_audit_log)
    check_audit_logs = _wrap_call(AsyncClient.check_audit_logs)
    get_backup_status = _wrap_call(AsyncClient.get_backup_status)
    run_backup_drill = _wrap_call(AsyncClient.run_backup_drill)
    restore_settings = _wrap_call(AsyncClient.restore_settings)
    get_task_history = _wrap_call(AsyncClient.get_task_history)
    import_tasks = _wrap_call(AsyncClient.import_tasks)
    verify_data = _wrap_iterator(AsyncClient.verify_data)
    apply_retention = _wrap_call(AsyncClient.apply_retention)
    erase_records = _wrap_call(AsyncClient.erase_records)
    erase_target = _wrap_call(AsyncClient.erase_target)

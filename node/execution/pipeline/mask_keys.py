"""Stops a table whose hashes would be made with another key than those that its sinks hold already.

A binding has a salted, slow hash of the key of a `hash` mask, and is kept in `BoundNames.bound`. There are two kinds:

    of a run     A run binds its keys when it begins, unless the runs before it had the same. Its shards and its retries
                 must use them. A replay and a comparison must use those of the run that the sink has published.
    of a table   If the sinks keep earlier rows, the first run binds its keys for the whole generation. A reload does
                 not end that, because it keeps rows. A change stream binds its keys until any table is refreshed. Each
                 of its tables takes them over with its first rows, and keeps them until it is refreshed itself.

The identity in a sink gets the bindings before the first row is written. So they outlive a report that a node could not
send before it died, and they serve a command or a task that does not have the state of the copy.
A task that is new in a shared table, as in a task batch, also compares its keys with the keys of other writers.
A site cannot read its sink. Its buffer stores the keys with each commit instead, and they count before any binding.

Invariant: the hashes that a task has made with one secret since a table was last replaced all have the same key.
"""

import functools
import hashlib
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from collect_node._plugin.faults import FULL_REFRESH
from collect_node._plugin.notices import as_warning
from collect_node.plugin import Batch, Permanent, SinkHistory, Transform
from node.core.protocol.jobs import JobKind
from node.execution.host.job_info import JobInfo, UsedKey
from node.execution.host.plugins import JobPlugins
from node.spec.masks import get_mask_secret, list_mask_secrets
from node.spec.streams import find_last_reset, list_all_transforms
from plugins.changes.stops import MASK_KEY_CODE
from plugins.shared.tables.scopes import name_main_task

_ITERATIONS = 100_000
"""The number of PBKDF2 iterations (RFC 8018). They take tens of milliseconds, once per process, salt and key."""
_PREFIX = "(mask key) "
"""The prefix of the name under which a binding is kept in `BoundNames.bound`. The binding's JSON follows."""


class KeyBinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Records which mask key the rows of a copy were hashed with.

    Attributes:
        secret: The name of the secret that holds the key.
        salt: The salt of `check_value`. It is stored because a task that is moved may get another id, and because a
            worker may have chosen it.
        check_value: A slow hash of the key, by which a changed key is noticed.
        run: The run that has made the binding.
        generation: The generation for which the key is bound to a table. None if it is bound to a run.
        reset: The refresh of a change stream's table that the binding belongs to; see `TableRules.refreshed`.

    """

    secret: str
    salt: str
    check_value: str
    run: str
    generation: int | None = None
    reset: int = 0

    def has_key(self, key: str) -> bool:
        return _compute_check_value(key, self.salt) == self.check_value


def bind_run_keys(plugins: JobPlugins) -> None:
    """Record the current mask keys as those of the job's run, which must not have written a row yet.

    Its shards and retries must then use the same keys. This does nothing for a job that follows a log.
    """
    if not plugins.info.follows_log:
        for secret in _list_secrets(plugins.info):
            _bind_run_key(plugins, secret, plugins.credentials.read_first_secret(secret))


def bind_table_keys(plugins: JobPlugins) -> None:
    """Record the current mask keys as those that later runs must use for the job's table or change stream.

    This does nothing if each run replaces all rows, or if the table's generation has its keys already.
    """
    info = plugins.info
    table = info.stream_name
    reset = _find_newest_reset(info)
    for secret in _list_secrets(info):
        known = _list_known(plugins, table, secret)
        if _keeps_rows(info) and not _select_of_table(known, info.job.generation, reset):
            _bind_table_key(plugins, table, secret, plugins.credentials.read_first_secret(secret), reset)


def bind_solo_keys(plugins: JobPlugins, *, is_resumed: bool) -> None:
    """Record the mask keys of a run that consists of one job, for its table and, unless `is_resumed`, for the run.

    Warns if the run continues rows for which neither the mesh nor the sink has recorded a key.
    """
    info = plugins.info
    if not is_resumed:
        bind_run_keys(plugins)
    elif info.job.resume is None and not info.writes_to_buffer:
        for secret in _list_secrets(info):
            if not _list_known(plugins, info.stream_name, secret):
                plugins.notices.report(
                    as_warning(
                        f"the run continues after a crash, and the value of the mask_key {secret} in its first rows is "
                        f"unknown; if it has changed since, {info.suggest_rerun()}"
                    )
                )
    bind_table_keys(plugins)


def bind_mask_keys(plugins: JobPlugins, transforms: Sequence[Transform], batch: Batch, published: str | None) -> None:
    """Raise Permanent if a mask key differs from the one recorded for a row batch's table; record any new key.

    For a replay or a comparison, `published` is the run that the sink has published, or "" if unknown. A replay
    then takes the run of its dead letter, because a run that replaces the table also discards the earlier dead letters.
    """
    info = plugins.info
    job = info.job
    table = batch.stream if info.follows_log else info.stream_name  # a replay cannot name a single stream
    replay = job.replay
    # A replay has one dead letter in each row batch, and its positions count from 1.
    letter_run = replay.letter_runs[batch.end - 1] if replay and replay.letter_runs else ""

    for step, secret, key in _iter_mask_keys(plugins, transforms, table):
        known = _list_known(plugins, table, secret)
        reset = find_last_reset(job.stream_resets, table) if info.captures_changes else 0
        of_table = _select_of_table(known, job.generation, reset) if _keeps_rows(info) else []
        if info.follows_log:
            inherited = _select_of_table(_list_known(plugins, "", secret), job.generation, reset)
        elif published is None:
            inherited = _select_of_run(known, job.sink_run)
        else:
            inherited = _select_of_run(known, published or letter_run)
        buffered = _select_of_buffer(plugins, table, secret, reset)

        expected = buffered or _select_before_reload(plugins, known, reset) or of_table or inherited
        _require_same_key(plugins, table, secret, key, expected)
        is_masked_already = replay is not None and replay.count_passed_transforms(batch.end) > step
        if letter_run and is_masked_already:
            _check_masked_letter(info, known, letter_run, key)

        if info.writes_to_buffer and not buffered:
            check_value = _compute_check_value(key, _derive_salt(info))
            plugins.buffer_status.mask_keys[table, secret] = UsedKey(table, secret, reset, check_value)
        if _keeps_rows(info) and not of_table:
            _bind_table_key(plugins, table, secret, key, reset)
        if job.replay and not info.follows_log:  # the sink then names the replay as its published run
            _bind_run_key(plugins, secret, key)


def _require_same_key(plugins: JobPlugins, table: str, secret: str, key: str, expected: Sequence[KeyBinding]) -> None:
    if not all(binding.has_key(key) for binding in expected):
        raise _explain_changed_key(plugins, table, secret)


def select_used_bindings(stored: Sequence[KeyBinding], generation: int) -> list[KeyBinding]:
    """Select the `KeyBinding`s of the mask keys that a task uses now, from those `stored` in its identity."""
    newest_run = max((binding.run for binding in stored), default="")
    return list(_iter_stored(stored, generation, newest_run))


def find_changed_secret(plugins: JobPlugins, used: Sequence[KeyBinding]) -> str:
    """Return the name of a mask key secret whose value differs from all that other tasks have `used`; else "".

    One task with the same value is enough, because a table may already have rows of several keys.
    """
    for secret in _list_secrets(plugins.info):
        key = plugins.credentials.read_first_secret(secret)
        known = [binding for binding in used if binding.secret == secret]
        if known and not any(binding.has_key(key) for binding in known):
            return secret
    return ""


def has_new_secret(info: JobInfo, used: Sequence[KeyBinding]) -> bool:
    """Check whether the job hashes with a secret that other tasks have not `used`."""
    return not set(_list_secrets(info)) <= {binding.secret for binding in used}


def discard_new_bindings(plugins: JobPlugins) -> None:
    """Forget the mask keys that this job has recorded, so that a retry may use others. It must have written no rows."""
    table = plugins.info.stream_name
    names = [name for name in plugins.binder.list_bound_names(table) if name.startswith(_PREFIX)]
    plugins.binder.discard_matches(table, names)


def recover_bindings(plugins: JobPlugins, stored: Sequence[KeyBinding], history: SinkHistory, *, is_own: bool) -> None:
    """Let the job adopt the records of mask keys that are `stored` in the identity in a sink.

    Unless `is_own`, another task has stored them, and they are adopted only if this job keeps the earlier rows.
    """
    info = plugins.info
    generation = info.job.generation
    if is_own:
        for binding in stored:
            _record_binding(plugins, info.stream_name, binding)
    elif _keeps_rows(info):
        for binding in _iter_stored(stored, generation, history.run if history.generation == generation else ""):
            kept = replace(binding, generation=generation, reset=_find_newest_reset(info))
            _record_binding(plugins, info.stream_name, kept)


def adopt_bindings(plugins: JobPlugins, stored: Sequence[KeyBinding], history: SinkHistory) -> None:
    """Let a comparison without state use the mask keys of a sink's rows, which are `stored` in the sink's identity."""
    for binding in _iter_stored(stored, history.generation, history.run):
        _record_binding(plugins, plugins.info.stream_name, replace(binding, run="", generation=None))


def warn_of_earlier_keys(plugins: JobPlugins, stored: Sequence[KeyBinding]) -> None:
    """Warn if a change history, which keeps its rows when it starts over, does so with a changed mask key.

    `stored` has the earlier keys, from the identity in the sink.
    """
    now = (plugins.info.job.generation, _find_newest_reset(plugins.info))
    for secret in _list_secrets(plugins.info):
        versions = {(binding.generation or 0, binding.reset): binding for binding in stored if binding.secret == secret}
        if (
            versions
            and max(versions) < now
            and not versions[max(versions)].has_key(plugins.credentials.read_first_secret(secret))
        ):
            plugins.notices.report(
                as_warning(
                    f"the mask_key {secret} has changed, and the history keeps its earlier rows, so equal values have "
                    "different hashes before and after this reload; to avoid that, write the history to a new folder"
                )
            )


def list_bindings(plugins: JobPlugins, table: str) -> list[KeyBinding]:
    names = dict.fromkeys(name for name in plugins.binder.list_bound_names(table) if name.startswith(_PREFIX))
    return [msgspec.json.decode(name.removeprefix(_PREFIX), type=KeyBinding) for name in names]


def has_mask_keys(info: JobInfo) -> bool:
    return bool(_list_secrets(info))


def _list_known(plugins: JobPlugins, table: str, secret: str) -> list[KeyBinding]:
    return [binding for binding in list_bindings(plugins, table) if binding.secret == secret]


def _list_secrets(info: JobInfo) -> list[str]:
    steps = list_all_transforms(info.spec) if info.follows_log else info.spec.transform
    return list_mask_secrets(steps)


def _iter_mask_keys(plugins: JobPlugins, transforms: Sequence[Transform], table: str) -> Iterator[tuple[int, str, str]]:
    """Yield the index of each transform that may hash a field of this table, and the name and value of its secret."""
    for index, (step, transform) in enumerate(zip(plugins.info.spec.transform, transforms, strict=True)):
        if (secret := get_mask_secret(step)) and (not table or _hashes_table(plugins, transform, table)):
            yield index, secret, transform.options.mask_key


def _hashes_table(plugins: JobPlugins, transform: Transform, table: str) -> bool:
    binder = plugins.binder
    shared = {use.name for use in binder.describe_stream(table).uses if use.is_shared}
    hashed = [name for name, kind in transform.options.mask.items() if kind == "hash"]
    has_field = any(name not in shared or binder.is_bound(table, name) for name in hashed)
    return has_field and transform.options.stream in ("", table)


def _keeps_rows(info: JobInfo) -> bool:
    return info.job.mode != "full" or any(map(info.keeps_deleted_rows, range(len(info.spec.sink))))


def _find_newest_reset(info: JobInfo) -> int:
    return max(info.job.stream_resets.values(), default=0) if info.captures_changes else 0


def _iter_stored(stored: Sequence[KeyBinding], generation: int, run: str) -> Iterator[KeyBinding]:
    """Yield the bindings of the rows that a sink has in a generation. `run` is its published run, if any."""
    for secret in sorted({binding.secret for binding in stored}):
        known = [binding for binding in stored if binding.secret == secret]
        yield from _select_of_table(known, generation, 0) or (_select_of_run(known, run) if run else ())


def _select_of_table(known: Sequence[KeyBinding], generation: int, reset: int) -> list[KeyBinding]:
    own = [binding for binding in known if binding.generation == generation]
    reset = max([reset, *(binding.reset for binding in own)])  # a replay of dead letters knows no resets
    return [binding for binding in own if binding.reset == reset]


def _select_of_buffer(plugins: JobPlugins, table: str, secret: str, reset: int) -> list[KeyBinding]:
    used = plugins.buffer_status.mask_keys.get((table, secret))
    if used is None or used.reset < reset:
        return []
    return [KeyBinding(secret=secret, salt=_derive_salt(plugins.info), check_value=used.check_value, run="")]


def _select_before_reload(plugins: JobPlugins, known: Sequence[KeyBinding], reset: int) -> list[KeyBinding]:
    """Select the bindings of the previous generation if a site is reloading, and none otherwise.

    A site that has lost its buffer reloads in a new generation, but its sink keeps the rows of the previous one.
    """
    generations = [binding.generation for binding in known if binding.generation is not None]
    earlier = [generation for generation in generations if generation < plugins.info.job.generation]
    if not (earlier and plugins.buffer_status.is_reload and _keeps_rows(plugins.info)):
        return []
    return _select_of_table(known, max(earlier), reset)


def _select_of_run(known: Sequence[KeyBinding], run: str) -> list[KeyBinding]:
    return _select_latest([binding for binding in known if binding.generation is None], run)


def _select_latest(known: Sequence[KeyBinding], run: str) -> list[KeyBinding]:
    """Select the latest bindings that were made in or before `run`, or the latest of all if `run` is ""."""
    earlier = [binding for binding in known if binding.run <= run or not run]
    latest = max((binding.run for binding in earlier), default="")
    return [binding for binding in earlier if binding.run == latest]


def _check_masked_letter(info: JobInfo, known: Sequence[KeyBinding], run: str, key: str) -> None:
    """Raise Permanent if a dead letter of `run` was masked with another key than `key`.

    That can happen because a dead letter may outlive the full refresh that has changed the key.
    """
    of_tables = [binding for binding in known if binding.generation is not None]
    for binding in _select_latest(of_tables, run) if _keeps_rows(info) else _select_of_run(known, run):
        if not binding.has_key(key):
            raise Permanent(
                f"a dead letter of run {run} was masked with an earlier value of the mask_key {binding.secret}, so "
                "its hashes differ from those in the sink; delete it with `collect task errors TASK --discard`",
                code=MASK_KEY_CODE,
            )


def _bind_run_key(plugins: JobPlugins, secret: str, key: str) -> None:
    """Record a mask key for the job's run. To save space, skip that if the run has one or inherits the same key."""
    run = plugins.info.job.sink_run
    current = _select_of_run(_list_known(plugins, plugins.info.stream_name, secret), run)
    if not current or (current[0].run != run and not all(binding.has_key(key) for binding in current)):
        _record_binding(plugins, plugins.info.stream_name, _create_binding(plugins, secret, key, run))


def _bind_table_key(plugins: JobPlugins, table: str, secret: str, key: str, reset: int) -> None:
    binding = _create_binding(plugins, secret, key, plugins.info.job.key.run)
    _record_binding(plugins, table, replace(binding, generation=plugins.info.job.generation, reset=reset))


def _create_binding(plugins: JobPlugins, secret: str, key: str, run: str) -> KeyBinding:
    salt = _choose_salt(plugins, secret)
    return KeyBinding(secret=secret, salt=salt, check_value=_compute_check_value(key, salt), run=run)


def _choose_salt(plugins: JobPlugins, secret: str) -> str:
    """Choose the salt of a new binding.

    The small tasks of a worker share a salt, because computing a check value costs far more than such a task. The
    shards, targets and sites of a task must arrive at the same binding, so they derive the salt from the task's id.
    """
    info = plugins.info
    is_only_job = info.job.key.kind == JobKind.SOLO and not (info.writes_to_buffer or info.job.target)
    if is_only_job:
        return plugins.process_host.prepared.ensure_salt(info.job.tenant, secret)
    return _derive_salt(info)


def _derive_salt(info: JobInfo) -> str:
    """Derive a salt from the task's id. All sites use its id in the main mesh, which can then compare their keys."""
    task = info.spec.sink[0]["task"] if info.writes_to_buffer else info.job.key.task
    if info.job.target:
        task = name_main_task(task)
    return hashlib.blake2b(task.encode(), digest_size=8).hexdigest()


def _record_binding(plugins: JobPlugins, table: str, binding: KeyBinding) -> None:
    plugins.binder.record_match(table, _PREFIX + msgspec.json.encode(binding).decode())


def describe_changed_key(secret: str) -> str:
    return (
        f"the mask_key {secret} has changed since the earlier rows were masked, so equal values would get "
        "different hashes"
    )


def _explain_changed_key(plugins: JobPlugins, table: str, secret: str) -> Permanent:
    rerun = plugins.info.suggest_rerun(FULL_REFRESH if _keeps_rows(plugins.info) else "run")
    rerun = rerun.narrow(table if plugins.binder.has_several_streams else "")
    return Permanent(
        describe_changed_key(secret),
        remedy=("restore its earlier value, or ", rerun, " to hash all rows again"),
        code=MASK_KEY_CODE,
    )


@functools.lru_cache(maxsize=1024)
def _compute_check_value(key: str, salt: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", key.encode(errors="surrogatepass"), salt.encode(), _ITERATIONS, 8).hex()

"""/v1/tasks/bulk: many tasks in one request, one JSON object per line.

Lines are checked while the body is still arriving, and go to the mesh in groups of 500. A group's key is the request's
key plus the group's number, so resending the same body through any node yields the same tasks.

That also lets this node forward the whole request once it meets a line whose plugin only other nodes have. The other
node finds the groups that are already stored.

The tasks join the batch that the request states, or one that is named after its key. A stated batch refuses the lines
that cannot join it. A generated one leaves them out, because their sender has not asked for a batch.
"""

import asyncio
import codecs
import contextlib
import functools
import hashlib
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import msgspec
from aiohttp import web

from collect_node.schema.batches import derive_batch_name, is_generated_batch
from collect_node.schema.spec import Name
from collect_node.schema.tasks import BulkSubmitResult, Problem, ProblemItem, RejectedLine
from node.api.connections import CONNECTIONS
from node.api.context import Caller
from node.api.request import BODY_TIMEOUT, Confirmed, IdempotencyKey
from node.api.response import NDJSON, Reply
from node.api.route import post
from node.api.signature import Param
from node.base.problems import Refused, build_refusal, build_validation_error
from node.runtime.health import SubmitThrottle
from node.services.tasks.create.bulk_sinks import UnsharedCommits
from node.services.tasks.create.submit import Durability, Force, TaskSubmits, build_deleted_task_error
from node.services.tasks.hosts.addresses import Destination
from node.services.tasks.hosts.roots import may_have_paths
from node.spec.check import CheckedSpec, parse_json
from node.spec.effective import get_placement, may_have_key
from node.spec.outside_plugins import PluginReference, find_plugin_references
from node.spec.problems import InvalidSpec
from node.spec.rules import LEAVE_BATCH_REMEDY, NEVER_ENDS, find_recurring_key
from node.spec.shapes import ShapeChecker
from plugins.http.page_tasks import ONE_PAGE_REMEDY, PageTaskDetector

GROUP_SIZE = 500
"""Lines: the unit in which the mesh packs and places a bulk submit."""
MAX_BATCH_BYTES = 16 * 1024 * 1024
"""Maximum bytes in a body. Send more tasks in further requests."""
MAX_LINES = 100_000
"""Maximum lines in a body. The answer reports on each line."""
MAX_LINE_BYTES = 256 * 1024
"""Maximum bytes in one line."""
BATCH_TIMEOUT = 300.0
"""Seconds allowed for the whole body to arrive, not counting the time that the mesh spends on it."""
TURN_SECONDS = 0.001
"""For how long a request checks lines before it yields to other work. Several requests may do so in one turn."""
LINES_PER_CLOCK_READ = 5
"""A line of a shape takes 10 to 500 microseconds."""
MAX_GROUPS_IN_FLIGHT = 8
"""Groups that are being made durable while the next are checked; more would only hold memory."""
MAX_CONCURRENT_SUBMITS = 64
"""Concurrent submits within a group. Each named task is a separate submit, and all wait for the same disk."""
TRANSIENT_STATUSES = frozenset({429, 503, 507})
"""Statuses that concern the whole mesh, not one task. They fail the request, which can be sent again."""
UNSHARED_RATE_WARNING = (
    "limits.rate applies to each task separately, so together they may exceed it. To share one rate among tasks "
    'whose source counts its requests, as http does, give them the same limits.rate_key, such as "shop"'
)

_BATCH_PARAM = Param(
    "The batch of all lines. By default a name is generated.",
    error="is not a valid name; use 1 to 63 lower-case letters, digits and hyphens",
)


class CheckedGroup(NamedTuple):
    """One group of lines after its check.

    Attributes:
        number: The position of the group in the request, from 0.
        valid: The index and the task of each line that has passed.
        invalid: The lines that have failed.

    """

    number: int
    valid: list[tuple[int, CheckedSpec]]
    invalid: list[bytes]


class BulkBody:
    """Hands out the groups of lines of a request, and keeps them in case the request is forwarded."""

    def __init__(self, arriving: AsyncIterator[list[bytes]]) -> None:
        self._arriving = arriving
        self._groups: list[list[bytes]] = []
        self._position = 0

    async def read_group(self) -> list[bytes]:
        """Return the next group, or an empty list at the end of the body."""
        if self._position == len(self._groups):
            self._groups.append(await anext(self._arriving, []))
        self._position += 1
        return self._groups[self._position - 1]

    async def read_all_lines(self) -> list[bytes]:
        """Wait for the end of the body, and return all its lines. `read_group` continues where it was."""
        self._groups += [group async for group in self._arriving]
        return [line for group in self._groups for line in group]


class BulkSubmit:
    """The lines of one request, and the outcome of each."""

    def __init__(
        self,
        tasks: TaskSubmits,
        key: str,
        *,
        durability: int | None,
        force: bool,
        confirmed: bool,
        own: str | None,
        batch: str,
    ) -> None:
        self._batch = batch
        self._is_batch_stated = not is_generated_batch(batch)
        self._batches = defaultdict[str, set[str]](set)
        self._unbatched: dict[str, str | None] = {}
        self._tasks = tasks
        checker = tasks.build_checker(own)
        self._checker = ShapeChecker(checker)
        self._modes = tasks.build_default_modes(checker)
        self._unshared_commits = UnsharedCommits(checker.plugins.registry)
        self._queue = tasks.check_queues[own]
        self._key = key
        self._durability = durability
        self._force = force
        self._confirmed = confirmed
        self._ids: list[str | None] = []
        self._rejected: list[RejectedLine] = []
        self._warnings: set[str] = set()
        self._page_tasks = PageTaskDetector()
        self._destinations: set[Destination] = set()
        self._achieved: list[int] = []
        self._refused: Refused | None = None
        self._pending: set[asyncio.Task[None]] = set()
        self._after_batch: list[tuple[list[tuple[int, CheckedSpec]], str, str]] = []
        """The arguments of `_submit_group` for the lines with `after_batch`."""

    async def check_lines(self, lines: list[bytes]) -> CheckedGroup:
        """Check the lines of the next group."""
        start = len(self._ids)
        self._ids.extend([None] * len(lines))
        checked: list[tuple[int, CheckedSpec]] = []
        invalid: list[bytes] = []
        yield_at = 0.0
        for index, line in enumerate(lines, start):
            if index % LINES_PER_CLOCK_READ == 0 and time.monotonic() >= yield_at:
                await asyncio.sleep(0)  # yield to other work, however fast the body arrives
                yield_at = time.monotonic() + TURN_SECONDS
            spec = self._checker.check_by_shape(line)
            if spec is None and line.strip():
                try:
                    completed = await self._add_default_mode(line)
                    spec = await self._queue.run_check(functools.partial(self._checker.check_in_full, completed))
                    self._warn_of_unshared_rate(spec)  # the other lines of its shape have the same limits
                except InvalidSpec as error:
                    self._reject_line(index, build_validation_error(error.items).problem)
                    invalid.append(line)
                except Refused as refused:
                    self._reject_line(index, refused.problem)
                await asyncio.sleep(0)  # the full check takes as long as many lines of a shape
            if spec is not None:
                checked.append((index, spec))
                self._page_tasks.add_source(spec.spec.source)
                self._unshared_commits.add_task(spec.spec)
        return CheckedGroup(start // GROUP_SIZE, self._reject_page_tasks(checked), invalid)

    async def _add_default_mode(self, line: bytes) -> bytes:
        try:
            task_file = parse_json(line)
        except ValueError:  # the check reports it
            return line
        if not self._modes.lacks_mode(task_file):
            return line
        await self._modes.add_mode(task_file)
        return msgspec.json.encode(task_file)

    def _reject_page_tasks(self, checked: list[tuple[int, CheckedSpec]]) -> list[tuple[int, CheckedSpec]]:
        """Return the lines without those that are pages of one API, and would each read the later pages too."""
        if self._page_tasks.problem is None:
            return checked
        error = ProblemItem(pointer="/source/next", message=self._page_tasks.problem, remedy=ONE_PAGE_REMEDY)
        valid = []
        for index, task in checked:
            if self._page_tasks.is_page_task(task.spec.source):
                self._reject_line(index, build_validation_error([error]).problem)
            else:
                valid.append((index, task))
        return valid

    async def submit_lines(self, group: CheckedGroup) -> None:
        """Hand the valid lines of a group over to the mesh. It waits only when too many groups are under way."""
        for batch, tasks in self._split_by_batch(group.valid).items():
            batch_suffix = "" if batch == self._batch else f"/in-{batch}"
            for suffix, specs in split_group(tasks):
                key = f"{self._key}/{group.number}{suffix}{batch_suffix}"
                if specs[0][1].spec.after_batch is None:
                    self._pending.add(asyncio.create_task(self._submit_group(specs, key, batch)))
                else:
                    self._after_batch.append((specs, key, batch))
                while len(self._pending) >= MAX_CONCURRENT_SUBMITS:
                    await self._await_pending_submits(asyncio.FIRST_COMPLETED)
        while len(self._pending) > MAX_GROUPS_IN_FLIGHT:
            await self._await_pending_submits(asyncio.FIRST_COMPLETED)

    def _split_by_batch(self, checked: list[tuple[int, CheckedSpec]]) -> dict[str, list[tuple[int, CheckedSpec]]]:
        """Group lines by their batch, "" for none. Rejects those that cannot join a stated batch."""
        by_batch = defaultdict[str, list[tuple[int, CheckedSpec]]](list)
        for line in checked:
            spec = line[1].spec
            recurring_key = find_recurring_key(spec)
            batch = "" if recurring_key else spec.batch or self._batch
            if batch == self._batch or not self._is_batch_stated:
                by_batch[batch].append(line)
                continue

            if recurring_key:
                error = ProblemItem(pointer=recurring_key, message=NEVER_ENDS, remedy=LEAVE_BATCH_REMEDY)
            else:
                message = f"the request states the batch {self._batch} for all lines"
                error = ProblemItem(pointer="/batch", message=message, value=batch, remedy="remove one of them")
            self._reject_line(line[0], build_validation_error([error]).problem)
        return by_batch

    async def collect_results(self) -> BulkSubmitResult:
        """Return the outcome of all lines. Raises the mesh's refusal if it did not accept every group."""
        while self._pending:
            await self._await_pending_submits(asyncio.ALL_COMPLETED)

        # A task after a batch must wait for the other lines too, so it is submitted only when they are all stored.
        for specs, key, batch in self._after_batch:
            if self._refused is None:
                await self._submit_group(specs, key, batch)

        accepted = len(self._ids) - self._ids.count(None)
        if self._refused is not None:
            details = msgspec.structs.replace(self._refused.problem, state_changed=accepted > 0)
            raise Refused(details, retry_after=self._refused.retry_after)

        self._warnings.update(await self._tasks.addresses.check_destinations(list(self._destinations)))
        self._warnings.update(self._unshared_commits.list_warnings())
        names = set[str]().union(*self._batches.values())
        return BulkSubmitResult(
            accepted=accepted,
            ids=self._ids,
            rejected=sorted(self._rejected, key=lambda rejected: rejected.line),
            durability=min(self._achieved, default=0),
            warnings=sorted(self._warnings),
            batch=names.pop() if len(names) == 1 else None,
            batches={tenant: sorted(batches) for tenant, batches in self._batches.items()},
            unbatched=self._unbatched,
        )

    @property
    def has_stored_tasks(self) -> bool:
        return any(self._ids)

    async def finish_pending_submits(self) -> None:
        """Let the running submits end. Their tasks stay, and a repeated request finds them."""
        await asyncio.gather(*self._pending, return_exceptions=True)

    async def _await_pending_submits(self, return_when: str) -> None:
        done, self._pending = await asyncio.wait(self._pending, return_when=return_when)
        for task in done:
            task.result()

    async def _submit_group(self, specs: list[tuple[int, CheckedSpec]], key: str, batch: str) -> None:
        checked = [spec for _, spec in specs]
        try:
            submitted = await self._tasks.submit_tasks(
                checked,
                key=key,
                durability=self._durability,
                force=self._force,
                confirmed=self._confirmed,
                batch=batch,
            )
        except Refused as refused:
            if refused.problem.status in TRANSIENT_STATUSES:
                self._refused = refused
            else:
                for index, _ in specs:
                    self._reject_line(index, refused.problem)
            return
        self._warnings.update(submitted.warnings)
        self._destinations |= self._tasks.addresses.pick_bulk_destinations(checked)
        self._achieved.append(submitted.durability)
        deleted = set(submitted.deleted)
        for (index, _), task in zip(specs, submitted.ids, strict=True):
            if task in deleted:
                self._reject_line(index, build_deleted_task_error().problem)
            else:
                self._ids[index] = task

        if batch and submitted.batch == batch:
            self._batches[specs[0][1].tenant].add(batch)
        else:
            self._unbatched |= dict.fromkeys(task for task in submitted.ids if task not in deleted)
            self._unbatched |= {task.id: task.started_run for task in submitted.tasks}

    def _warn_of_unshared_rate(self, checked: CheckedSpec) -> None:
        limits = checked.spec.limits
        if limits.rate and not limits.rate_key:
            self._warnings.add(UNSHARED_RATE_WARNING)

    def _reject_line(self, index: int, details: Problem) -> None:
        self._rejected.append(RejectedLine(line=index + 1, problem=details))


def split_group(checked: Iterable[tuple[int, CheckedSpec]]) -> list[tuple[str, list[tuple[int, CheckedSpec]]]]:
    """Split a group into submits, each with a suffix for its key: one per tenant, and one for each named task.

    The tasks of a submit share their home, so those with paths are also split by their placement.
    """
    parts: defaultdict[str, list[tuple[int, CheckedSpec]]] = defaultdict(list)
    for index, spec in checked:
        part = "" if spec.name is None else f"/{index}"
        if not part and may_have_key(spec.data, "placement") and may_have_paths(spec):
            placements = [get_placement(spec.spec, table) for table in (spec.spec.source, *spec.spec.sink)]
            part = "/at-" + hashlib.blake2b(msgspec.json.encode(placements), digest_size=8).hexdigest()
        if spec.spec.after_batch is not None:  # an unknown batch refuses the whole submit
            part += f"/after-{spec.spec.after_batch}"
        parts[f"/{spec.tenant}{part}"].append((index, spec))
    return list(parts.items())


@dataclass(eq=False, repr=False)
class BulkSubmits:
    tag = "tasks"

    submits: TaskSubmits
    throttle: SubmitThrottle

    @post(
        "/v1/tasks/bulk", role="operator", scope="tenant", body=str, media=(NDJSON,),
        problems=(409, 415, 429, 503, 507), destroys=True, submits=True,
    )  # fmt: skip
    async def create_tasks(
        self,
        request: web.Request,
        caller: Caller,
        *,
        key: IdempotencyKey,
        batch: Annotated[Name | None, _BATCH_PARAM] = None,
        durability: Durability = None,
        force: Force = False,
        confirmed: Confirmed = False,
    ) -> Reply[BulkSubmitResult]:
        """Create many tasks, one JSON object per line. An invalid line does not block the others.

        The answer is 200, with an id for each accepted line and a problem for each refused one.
        """
        if request.content_type != NDJSON:
            raise build_refusal(415, "media-type", f"a bulk submit needs Content-Type: {NDJSON}")
        self.throttle.admit_submit()
        submit = BulkSubmit(
            self.submits, key, durability=durability, force=force, confirmed=confirmed, own=caller.tenant,
            batch=batch or derive_batch_name(key),
        )  # fmt: skip
        try:
            async with contextlib.aclosing(read_line_groups(request)) as groups:
                await self._submit_or_forward(request, BulkBody(groups), submit, key)
            return Reply(await submit.collect_results(), {"Idempotency-Key": key})
        finally:
            await submit.finish_pending_submits()

    async def _submit_or_forward(self, request: web.Request, body: BulkBody, submit: BulkSubmit, key: str) -> None:
        """Submit all lines. Raises EarlyResponse if another node has done that, because this one lacks a plugin."""
        plugin_nodes = self.submits.plugin_nodes
        may_forward = True
        while lines := await body.read_group():
            self.throttle.charge_tasks(len(lines))
            group = await submit.check_lines(lines)

            # No line of this group may be stored first: its key would then stand for other tasks on the other node.
            if may_forward and plugin_nodes.choose_nodes(await _find_line_references(group.invalid)):
                all_lines = await body.read_all_lines()
                references = await _find_line_references(all_lines)
                await submit.finish_pending_submits()
                try:
                    await plugin_nodes.forward_request(request, b"\n".join(all_lines) + b"\n", references, key=key)
                except Refused as refused:
                    if submit.has_stored_tasks:
                        refused.problem = msgspec.structs.replace(refused.problem, state_changed=True)
                    raise
                may_forward = False  # no node has the plugins of all lines
            await submit.submit_lines(group)


async def _find_line_references(lines: list[bytes]) -> list[PluginReference]:
    """List the plugins that these lines name, once for each set of options."""
    references = {}
    for index, line in enumerate(lines, 1):
        with contextlib.suppress(ValueError):
            for reference in find_plugin_references(parse_json(line)):
                nested = (tuple(value) for value in reference.table.values() if isinstance(value, dict))
                references[reference.key, tuple(reference.table), *nested] = reference
        if index % GROUP_SIZE == 0:
            await asyncio.sleep(0)
    return list(references.values())


async def read_line_groups(request: web.Request) -> AsyncGenerator[list[bytes], None]:
    """Yield the body's lines in groups of `GROUP_SIZE`, as they arrive; the last one may be smaller."""
    lines: list[bytes] = []
    rest = b""
    size = 0
    count = 0
    now = asyncio.get_running_loop().time
    left = BATCH_TIMEOUT
    with request.app[CONNECTIONS].track_body() as reservation:
        while True:
            since = now()
            if not (chunk := await _read_chunk(request, left)):
                break
            left -= now() - since  # only the time spent waiting for the sender counts

            size += len(chunk)
            *whole, rest = (rest + chunk).split(b"\n")
            count += len(whole)
            _check_bulk_size(size, count, rest)
            reservation.grow_to(size)

            lines += (line.removeprefix(codecs.BOM_UTF8) for line in whole)
            while len(lines) >= GROUP_SIZE:
                yield lines[:GROUP_SIZE]
                del lines[:GROUP_SIZE]

        if rest:
            lines.append(rest.removeprefix(codecs.BOM_UTF8))
        if lines:
            yield lines


async def _read_chunk(request: web.Request, left: float) -> bytes:
    """Read the next bytes, or b"" at the end of the body. `left`: seconds that the sender still has."""
    wait = max(0.0, min(BODY_TIMEOUT, left))
    try:
        async with asyncio.timeout(wait):
            return await request.content.readany()
    except TimeoutError:
        late = f"nothing within {wait:.3g} s" if wait < left else f"not all of it within {BATCH_TIMEOUT:.3g} s"
        raise build_refusal(408, "slow-body", f"the body arrives too slowly: {late}") from None


def _check_bulk_size(size: int, line_count: int, partial_line: bytes) -> None:
    if size > MAX_BATCH_BYTES or line_count > MAX_LINES:
        raise build_refusal(
            413, "too-large", f"a request is at most {MAX_BATCH_BYTES} bytes and {MAX_LINES} lines; send more requests"
        )
    if len(partial_line) > MAX_LINE_BYTES:
        raise build_refusal(413, "too-large", f"a line is at most {MAX_LINE_BYTES} bytes")

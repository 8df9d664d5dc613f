"""Stands for the task and the source of one site, in a comparison that runs in the main mesh.

The site is not trusted. What it sends passes the rules of a delivery, and gets the column `_site` in the same way. Of
the sink, only the rows of this site are compared and repaired. See `node.features.sites.protocol.source_calls`.
"""

import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.copies import RowSelection
from collect_node.plugin import Batch, Permanent, Retryable
from node.base.problems import Refused
from node.execution.host.job_info import decode_job_spec
from node.execution.remote.deliveries import MAX_FRAME_BYTES
from node.execution.remote.session_calls import AwaitSite, CloseSession
from node.execution.remote.streams import FrameReader, SessionEnd
from node.features.diff.sides import StreamRows
from node.features.diff.subject import Subject
from node.features.sites.jobs.rules import SiteRules, add_site, add_site_to_key, select_site_rows
from node.features.sites.protocol import source_calls as calls
from plugins.shared.encoding.batches import decode_site_batch, encode_builtins
from plugins.shared.tables.definitions import may_be_composite
from plugins.shared.tables.scopes import make_scope_task_id
from state.facts import StreamPlan

JOIN_SECONDS = 90.0
"""How long a comparison waits for a site, which reports at least once a minute."""
_REJECTION = "the reason may quote them, so it stays at the site"


class SiteSubject(Subject):
    """The compared task at the site `site`, after `connect`. `subject`: the task in the main mesh, after `refresh`."""

    _session: SessionEnd[calls.SourceReply]
    source: calls.SourceDescription

    def __init__(self, subject: Subject, site: str) -> None:
        super().__init__(subject.diff_task, subject.stream)
        ask = subject.diff_task.process_host.ask
        assert ask is not None
        self.task = subject.task
        self.site = site
        self.site_state = calls.SiteTaskState()
        self.spec = decode_job_spec(subject.task.spec)
        self.rules = SiteRules(self.spec, subject.diff_task.info.registry)
        self._ask = ask
        self._name = ""

    async def connect(self) -> None:
        """Wait until the site has joined a session. Raises Permanent if it does not."""
        remedy = "compare it when its link is up"
        if (state := self.task.sites.get(self.site, "online")) != "online":
            raise Permanent(f"the site is {state}; {remedy}", code="not-comparable")
        began = time.monotonic()
        try:
            self._name = await self._ask(AwaitSite(self.site, self.comparison.task))
            while await self._ask(AwaitSite(self.site, self.comparison.task, self._name)):
                if time.monotonic() - began > JOIN_SECONDS:
                    raise Permanent(f"the site does not answer; {remedy}", code="not-comparable")
        except Refused as refused:
            raise Retryable(str(refused), code="link") from None
        reader = FrameReader[calls.SourceReply](calls.SourceReply, MAX_FRAME_BYTES, is_trusted=False)
        self._session = SessionEnd(self._ask, _await_step, self._name, reader)

    async def aclose(self) -> None:
        if self._name:
            with contextlib.suppress(Refused):
                await self._ask(CloseSession(self._name))

    async def send_request(self, request: calls.SourceRequest) -> calls.SourceReply:
        """Send a request and return the reply. Raises the error of the site, and Retryable if its link breaks."""
        self._session.send(request)
        if (reply := await self._session.receive()) is None:
            raise Retryable(f"the link to the site {self.site} has failed", code="link")
        if reply.error:
            text = "".join(char if char.isprintable() else " " for char in reply.error)
            raise (Retryable if reply.retryable else Permanent)(text, code="not-comparable")
        self.site_state = state = reply.task
        self.task = replace(
            self.task, state=state.state, last_run=state.last_run, copied_at=state.copied_at, load_ms=state.load_ms,
            dead_letters={"": state.dead_letters},
        )  # fmt: skip
        return reply

    async def list_streams(self) -> list[str]:
        return (await self.send_request(calls.ListStreams())).streams

    async def require_copy(self) -> None:
        if self.stream:
            self.rules.check_stream(self.stream)
        if (source := (await self.send_request(calls.OpenStream(self.stream or ""))).source) is None:
            raise Permanent("the site has not described its source", code="malformed")
        run = source.run
        self.rules.check_run(replace(run, key=tuple(self.spec.sink[0].get("key", ()))) if run.changes else run)
        if run.stream != ("" if run.changes else self.stream):
            raise Permanent("the site has described another table", code="malformed")
        self.source = source

    async def refresh(self, *, catch_up: bool = False) -> None:
        """Keep the cursor from the start. For a later one, the site would have to deliver its buffer again."""

    async def catch_up(self, moment: float) -> None:
        await self.send_request(calls.CatchUp(max(0.0, time.time() - moment)))


async def _await_step(step: Callable[[], Awaitable[bytes]]) -> bytes:
    """Await the step as it is, because the comparison as a whole already runs in `wait_interruptibly`."""
    return await step()


class SiteRows(StreamRows):
    """Both sides of one stream of a site, after `SiteSubject.require_copy`."""

    def __init__(self, subject: SiteSubject, name: str, index: int, on_read: Callable[[int], None]) -> None:
        super().__init__(subject, name, index, on_read)
        self._site = subject

    async def open_source(self, stack: contextlib.AsyncExitStack) -> None:
        del stack  # the subject has the session
        site = self._site.site
        source = self._site.source
        run = source.run
        job = self.plugins.info.job
        key = replace(job.key, task=make_scope_task_id(job.key.task, site))
        section = self._site.spec.incremental
        cursor_field = section.field if section and run.task_mode == "incremental" else ""
        mode: Any = run.task_mode  # the rules have checked it
        stream = StreamPlan(run.stream, run.label, mode=mode, cursor_field=cursor_field) if run.stream else None
        self.plugins = self.plugins.derive_plugins(replace(job, key=key, stream=stream, mode=run.task_mode, site=site))
        self.plugins.notices.key = job.key  # for logs and alerts
        self.key = add_site_to_key(run.key)
        self.mode = run.mode
        self.ignored = source.ignored
        self.filters_by_time = source.filters_by_time
        self.seeks = source.seeks

    async def _explain_composite_columns(self) -> dict[str, str]:
        reason = "it may be of a composite type, and the names of its fields at the site are unknown"
        return {field.name: reason for field in self.copy.schema.fields if may_be_composite(field)}

    async def list_unread_columns(self) -> dict[str, str]:
        return self._site.source.unread_columns

    async def count_source(self, part: RowSelection) -> int:
        del part  # each stream of a site is one shard
        reply = await self._site.send_request(calls.CountRows())
        self.rejected = (reply.task.rejected, _REJECTION)
        return reply.count

    def has_cursor_filter(self, *, is_wide: bool) -> bool:
        return is_wide in self._site.site_state.cursor_filters

    async def read_source(self, selection: RowSelection, *, is_wide: bool | None = None) -> AsyncGenerator[Batch, None]:
        subject = self._site
        keys = [key[1:] for key in selection.keys] if selection.keys is not None and self.seeks else None
        request: calls.SourceRequest = calls.ReadRows(encode_builtins(keys), is_wide)
        while True:
            reply = await subject.send_request(request)
            for encoded in reply.batches:
                batch = replace(decode_site_batch(encoded, 1)[0], change=None, removes=False)
                subject.rules.check_batch(subject.source.run, batch)
                self._on_read(len(batch.records))
                if self.plugins.info.needs_rate_limit:
                    await subject.diff_task.budget.take(len(batch.records))
                yield add_site(replace(batch, stream=self.context.stream), subject.site)
            if not reply.has_more:
                break
            request = calls.ReadMore()
        self.rejected = (reply.task.rejected, _REJECTION)
        self.has_duplicate_keys = reply.task.has_duplicate_keys

    async def read_sink(self, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        """Read the rows of this site from the sink, which may yield those of other sites too."""
        async with contextlib.aclosing(super().read_sink(selection)) as batches:
            async for batch in batches:
                yield select_site_rows(batch, self._site.site)

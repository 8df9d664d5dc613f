"""Finds out which of the code that was sent is still named by a task."""

import asyncio
import itertools
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node.schema.tasks import TASK_STATES
from node.base.calls import ListUsedCode, TaskSearch, handles
from node.services.tasks.queries.listing import ITEMS_PER_YIELD, SlotSearch, TaskLists
from node.spec.functions import extract_code_ids, list_function_offers


class FindUsedCode(TaskSearch[list[str]], name="code-in-slots", kw_only=True):
    """Any node -> each node: list the ids of all bundles that the tasks in these slots name, whatever `limit` is."""


@dataclass(eq=False, repr=False)
class CodeUsage:
    lists: TaskLists
    search: SlotSearch

    @handles
    async def _list_used_code(self, _: ListUsedCode) -> tuple[list[str], bool]:
        answers, missing = await self.lists.search_mesh(FindUsedCode(slots=[], limit=0))
        return list(itertools.chain.from_iterable(answers)), not missing

    @handles
    async def _find_used_code(self, call: FindUsedCode) -> list[str]:
        # There may be millions of tasks without a name that have succeeded.
        unfinished = replace(call, state=tuple(state for state in TASK_STATES if state != "succeeded"))
        readers = itertools.chain(self.search.iter_named(call), self.search.iter_unnamed(unfinished))
        used: set[str] = set()
        for count, reader in enumerate(readers, 1):
            if reader is not None:
                # An open run needs no earlier version, because an edit of the code replaces that run.
                used |= extract_code_ids(list_function_offers(reader.effective.spec))
            if count % ITEMS_PER_YIELD == 0:
                await asyncio.sleep(0)
        return sorted(used)

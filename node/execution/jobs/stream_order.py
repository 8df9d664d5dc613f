"""Decides the order of the streams of a run from the foreign keys and the triggers of their tables in the sinks."""

import graphlib
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from plugins.catalog.capabilities import References
from state.facts import StreamPlan


def order_by_references(
    planned: Sequence[StreamPlan], references: Mapping[tuple[int, str], References]
) -> Iterator[StreamPlan]:
    """Let each stream run after those that it refers to, and after those whose triggers write its table.

    `references` describes the table of each sink index and stream. One reference of each cycle is ignored, and the
    streams of the cycle are published together instead.
    """
    parents: dict[str, set[str]] = {stream.name: set() for stream in planned if not (stream.status or stream.copied)}
    tables = {(index, name): table for (index, name), table in references.items() if name in parents}
    by_place = {(index, table.place): name for (index, name), table in tables.items()}

    writers: dict[tuple[int, str], set[str]] = {}
    for (index, name), table in tables.items():
        for written in table.written:
            writers.setdefault((index, written), set()).add(name)

    for (index, name), table in tables.items():
        parents[name] |= {by_place[index, place] for place in table.parents if (index, place) in by_place}
        parents[name] |= writers.get((index, table.short_name), set())
        parents[name].discard(name)

    # A stream whose triggers write the table of another is published together with it.
    together = {
        writer
        for (index, name), table in tables.items()
        for writer in writers.get((index, table.short_name), set()) - {name}
    }
    while True:
        try:
            graphlib.TopologicalSorter({name: sorted(others) for name, others in parents.items()}).prepare()
            break
        except graphlib.CycleError as error:
            together.update(error.args[1])
            parent, child = error.args[1][:2]
            parents[child].remove(parent)
    together -= _find_upserted_parents(planned, parents)

    triggers = {name for (_, name), table in tables.items() if table.has_triggers}
    for stream in planned:
        after = sorted(parents.get(stream.name, ()))
        yield replace(stream, after=after, together=stream.name in together, has_triggers=stream.name in triggers)


def _find_upserted_parents(planned: Sequence[StreamPlan], parents: Mapping[str, set[str]]) -> set[str]:
    """Return the streams that an upserted stream depends on, directly or through others.

    An upsert writes to its visible table at once, so these must be published before it is read.
    """
    queue = [stream.name for stream in planned if any(sink.mode == "upsert" for sink in stream.sinks)]
    needed = set[str]()
    while queue:
        new = parents.get(queue.pop(), set()) - needed
        needed |= new
        queue += new
    return needed

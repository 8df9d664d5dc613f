"""Selects the records that a run asks for, in case the API sends others too.

The first page shows how the times in a field are written, unless the option `formats` sets the layout. It then stays
fixed, even across retries, because the positions record it.
"""

from collections.abc import Mapping

from plugins import selection
from plugins.api import Batch, CollectContext, Record
from plugins.ordering import values_of


class Selection:
    """The records with a `field` between `since` and `until`. Without a field all records.

    `open`: up to the present time, so the highest value becomes the next cursor. `asked`: the requests name the
    bounds. Then records without the field are taken, because the API has selected them. `layout`: how the field is
    written; "": not known yet, or in the standard form.
    """

    def __init__(
        self, context: CollectContext, known: Mapping[str, str], *, asked: bool, layout: str
    ) -> None:
        request = context.request
        self.field, self.since, self.until = "", None, None
        self.open = request.since is not None
        if request.since is not None:
            self.field, self.since = request.since.field, request.since.value
        elif request.range is not None:
            self.field = request.range.field
            self.since, self.until = context.shard.covers or (request.range.from_, request.range.to)
        self.layout = known.get(self.field, layout)
        self._context, self._asked = context, asked
        self._chosen: selection.Selection | None = None

    def apply(self, batch: Batch) -> None:
        """Leave out the records of a batch that the run did not ask for."""
        if not self.field or not batch.records:
            return
        self._chosen = chosen = self._chosen or self._choose(batch.records)
        batch.high = chosen.high(batch.records)
        batch.records, batch.dropped = chosen.kept(batch.records)

    def _choose(self, records: list[Record]) -> selection.Selection:
        layouts = {self.field: self.layout} if self.layout else {}
        chosen = selection.selection_of(self._context, lambda field: values_of(records, field), layouts)
        assert chosen is not None
        self.layout = chosen.layout.name
        if self._asked and (keep := chosen.keep) is not None:
            chosen.keep = lambda value: value is None or keep(value)
        return chosen

"""Reads a whole file with its source, and gathers the rows and all that the source says."""

import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import openpyxl

from collect_node._plugin.outcomes import NoticeRules
from collect_node.plugin import CollectContext, Permanent
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.excel import ExcelSource
from plugins.files.formats.json import JsonSource
from plugins.shared.options.decoding import decode_options
from tests.plugins.sample_data import make_request
from tests.support.plugin_contexts import change_context


@dataclass
class Outcome:
    records: list[Any] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    error: str = ""

    @property
    def hints(self) -> dict[str, Any]:
        """The options that the messages suggest."""
        text = " ".join([self.error, *self.warnings, *self.notes, *self.reasons])
        settings = set(re.findall(r"set (\S+ = (?:\[.*?\]|\S+)) in the source", text))
        settings.update(f"encoding = {name}" for name in re.findall('probably to (".*?")', text))
        return tomllib.loads("\n".join(settings))


async def read_file(path: Path, stream: str = "", dismiss: str = "", **options: Any) -> Outcome:
    plugin: Any = {".json": JsonSource, ".xlsx": ExcelSource}.get(path.suffix, CsvSource)
    outcome, source = Outcome(), plugin()
    request = make_request(stream=stream, hints={"shards": 3})
    chosen = decode_options(plugin.Options, {"path": path.name, **options})
    context = make_context(chosen, roots=FolderRoots(path.parent))
    context = change_context(context, notice_rules=NoticeRules([dismiss] if dismiss else []))
    await source.initialize(change_context(context, warn=outcome.warnings.append, note=outcome.notes.append))
    try:
        for plan in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=plan)):
                outcome.records += batch.records
                outcome.reasons += [letter.reason for letter in batch.rejected]
    except Permanent as error:
        outcome.error = str(error)
    await source.shutdown()
    outcome.notes = list(dict.fromkeys(outcome.notes))
    return outcome


def write_sheet(path: Path, rows: list[Any], merges: str = "") -> Path:
    workbook: Any = openpyxl.Workbook()
    for row in rows:
        workbook.active.append(row)
    for cells in merges.split():
        workbook.active.merge_cells(cells)
    workbook.save(path)
    return path


def write_rows(path: Path, rows: list[Any]) -> Path:
    if path.suffix == ".xlsx":
        return write_sheet(path, rows)
    path.write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    return path

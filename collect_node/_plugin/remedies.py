"""Remedies as values, which each interface words in its own terms.

A plugin does not know whether its user has submitted a task, or has typed `collect copy` or `collect migrate`. So it
names the action, and `str` gives the words:

    raise Permanent("the table was dropped", remedy=("to load it again, ", context.refresh))
    context.warn(f"the file may still grow; {SetOption('source.min_age', 0)}")

A process serves one interface, so its wording is set for the process, like a locale, and its workers inherit it. A text
is therefore right from the start, whether it ends in an error, a warning or a checkpoint, and nothing rewrites it.
"""

import collections
import contextlib
import json
import shlex
from collections.abc import Iterator, Mapping
from contextvars import ContextVar

import msgspec

from collect_node._plugin.faults import FULL_REFRESH

TASK_WORDING = {
    "add-connection": "`collect connections add`",
    "rerun": "run `{command}`",
    "command": "collect run {task}{site}{option}{stream}",
    "new-run": "with `collect run`",
    "retry": "`collect task retry`",
    "resubmit": "submit the task again",
    "apply": "run `collect task apply FILE`",
    "apply-and-retry": "run `collect task apply FILE` and `collect task retry TASK`",
    "reset-state": "`collect state reset`",
    "set-state": "restore the state with `collect state set --file`",
    "install": "`collect connectors install {name}`",
    "store-secret": "`collect secrets set`",
    "compare": "`collect diff`",
    "copy": "`collect copy`",
    "preview": "`collect try`",
    "show": "`collect show`",
    "verify": "`collect cluster verify`",
}
"""The name of a phrase -> its template, for the user of a task. Other interfaces replace some, and add their own."""

WIDEN_RANGE = "widen the task's range to all rows that the sink must keep"
"""What precedes the full refresh of a task with a range. Its earlier ranges and backfills are not collected again."""

wording = collections.ChainMap(TASK_WORDING)
"""The wording of this process."""


@contextlib.contextmanager
def use_wording(templates: dict[str, str]) -> Iterator[None]:
    """Let these templates take precedence during the block."""
    wording.maps.insert(0, templates)
    try:
        yield
    finally:
        wording.maps.remove(templates)


_source_key = ContextVar("source_key", default="source")


@contextlib.contextmanager
def use_source_key(key: str) -> Iterator[None]:
    """Word remedies for a source that has this key in the task file, such as `targets.source`, during the block."""
    token = _source_key.set(key)
    try:
        yield
    finally:
        _source_key.reset(token)


class Phrase(msgspec.Struct, frozen=True):
    """A part of a message that an interface may word differently.

    `text` is used if the wording has no template of this `name`. `values` fill the template.
    """

    name: str
    text: str = ""
    values: Mapping[str, object] = {}

    def __str__(self) -> str:
        return wording[self.name].format_map(self.values) if self.name in wording else self.text


class SetOption(msgspec.Struct, frozen=True):
    """A remedy that tells the user to set an option, in the words of the interface that they are using.

    A plugin does not know whether its user has submitted a task file or typed `collect copy`. For a task file,
    `SetOption("source.min_age", 0)` reads "set min_age = 0 in the source", whereas the command names its option
    `--set`. Pass it as the `remedy` of an error, or put it into the text of a warning with `str`.

    Attributes:
        name: The dotted key in the task file, such as `"source.timeout"` or `"expect.records"`.
        value: The JSON value to suggest.
        text: Your own wording for a task file, in place of "set NAME = VALUE".

    """

    name: str
    value: object
    text: str = ""

    def __str__(self) -> str:
        name, option, place = self.name, self.name.removeprefix("source."), ""
        if option != name:
            source = _source_key.get()
            name, place = f"{source}.{option}", " in the source" if source == "source" else f" in {source}"
        value = json.dumps(self.value, ensure_ascii=False)
        values = {"setting": shlex.quote(f"{name}={self.value if isinstance(self.value, str) else value}")}
        text = self.text or f"set {option} = {value}{place}"
        return str(Phrase(name if name in wording else "set", text, values))


class Rerun(msgspec.Struct, frozen=True):
    """The remedy of running the task again, worded as a clause that begins with a verb.

    Attributes:
        name: "full-refresh", "reload", "accept-new", "accept-sink", or "run" for an ordinary run.
        task: The arguments that name the task.
        tables: The only tables to which it applies.
        at_site: It applies to one site.
        is_whole: It cannot be limited to a table.
        target: The id of the only target to which it applies.
        has_range: The task has a `[range]`, so a full refresh would drop the rows of its earlier ranges.

    """

    name: str = FULL_REFRESH
    task: str = "TASK"
    tables: tuple[str, ...] = ()
    at_site: bool = False
    is_whole: bool = False
    target: str = ""
    has_range: bool = False

    def narrow(self, table: str, *, at_site: bool = False) -> "Rerun":
        """Limit a full refresh to one table; "" stands for all."""
        if self.is_whole or self.name != FULL_REFRESH:
            return self
        tables = self.tables or ((table,) if table else ())
        return msgspec.structs.replace(self, tables=tables, at_site=self.at_site or at_site)

    @property
    def command(self) -> str:
        """The command line alone."""
        return str(Phrase("command", values=self._list_arguments()))

    def __str__(self) -> str:
        values = {**self._list_arguments(), "command": self.command}
        text = str(Phrase(self.name if self.name in wording else "rerun", values=values))
        return f"{WIDEN_RANGE}, and {text}" if self.has_range and self.name == FULL_REFRESH else text

    def _list_arguments(self) -> dict[str, str]:
        option = "" if self.name == "run" else f" --{self.name}"
        return {
            "task": self.task,
            "site": " --site SITE" if self.at_site else "",
            "option": format_target_option(self.target) + option,
            "stream": "".join(f" --stream {shlex.quote(table)}" for table in self.tables),
        }


RemedyPart = str | Phrase | SetOption | Rerun
Remedy = RemedyPart | tuple[RemedyPart, ...]
"""What the user can do about an error. The parts of a tuple are joined without spaces."""

KEEP_SLOT = Phrase("keep-slot", "remove temporary_slot")
SET_KEY = Phrase("set-key", "set key")
THE_URL = Phrase("url", "url")


def format_target_option(target: str) -> str:
    """Return the option that chooses this target, with a leading space; "" for no target."""
    return f" --target {shlex.quote(target)}" if target else ""


def format_remedy(remedy: Remedy) -> str:
    """Word a remedy for the interface of this process."""
    return "".join(map(str, remedy)) if isinstance(remedy, tuple) else str(remedy)

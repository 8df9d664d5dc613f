"""Tells the user which encodings a run has guessed, and which bytes it could not decode."""

import contextlib
from urllib.parse import urlsplit

from collect_node._plugin.notices import ENCODING_GUESS, Notice
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import CollectContext, PluginContext, Retryable
from plugins.shared.text.decoding import DecodedText, find_codec

GUESS_TTL = 400 * 86_400.0
"""Seconds for which a guess is remembered after the last run that made it."""


class EncodingReport:
    """Reports how the texts of one source were decoded.

    A guess is named only if no earlier run of the task has made it, so that a scheduled task does not repeat it.
    Invalid bytes are counted in every run, because they change values.
    """

    def __init__(self, context: PluginContext) -> None:
        self._context = context
        self._unnamed: dict[str, str] = {}
        """The warning for each guess that `name_guesses` has yet to handle, by server and encoding."""
        self._handled: set[str] = set()

    def add_text(self, text: DecodedText, url: str) -> None:
        """Report a text whose content is stored. `url`: its address, without credentials."""
        if text.replaced:
            reason = f"bytes that are not {text.encoding} became U+FFFD; if the text has another encoding, set encoding"
            self._context.count_changed_values("any field", reason, text.replaced)

        if text.guess:
            key = f"{urlsplit(url).netloc} {text.encoding} {text.guess}"
            if key not in self._handled:
                self._unnamed.setdefault(key, _describe_guess(text, url))

    async def name_guesses(self, run: CollectContext) -> None:
        """Warn of the guesses that are new. Call it before each batch, because the node may stop after any."""
        while self._unnamed:
            key, warning = self._unnamed.popitem()
            self._handled.add(key)
            if run.is_preview or not await self._is_remembered(f"{run.request.task} {key}"):
                self._context.report(Notice(ENCODING_GUESS, summary=key).attach(warning))

    async def remember_guesses(self, run: CollectContext) -> None:
        """Keep later runs from naming the guesses so far. Call it after the last batch."""
        if run.is_preview or not self._handled:
            return
        entries = {f"{run.request.task} {key}": b"1" for key in self._handled}
        with contextlib.suppress(Retryable):  # the next run then names them again
            await self._context.cache.put("encoding", entries, ttl=GUESS_TTL, durable=True)

    async def _is_remembered(self, key: str) -> bool:
        try:
            return bool(await self._context.cache.get("encoding", [key], durable=True))
        except Retryable:
            return False


def _describe_guess(text: DecodedText, url: str) -> str:
    remedy = SetOption("source.encoding", text.guess, f'set encoding = "{text.guess}"')
    if find_codec(text.guess) != text.encoding:
        return f"{url} was read as {text.encoding}, as it declares, but looks like {text.guess}; if so, {remedy}"
    return (
        f"{url} names no encoding that fits, so {text.guess} was guessed; check the text, and to confirm the "
        f"encoding, {remedy}, or name the right one"
    )

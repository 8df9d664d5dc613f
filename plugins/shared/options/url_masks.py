"""Decides which parts of a URL are not shown: its password, its credential parameters, and the path of a webhook.

Tasks are stored whole, and masked when they are shown. `find_masks` recognizes each mask that `mask_document` writes
into a task, so that a masked task can be refused when it is submitted again.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import unquote

from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.shared.options.decoding import MASK

WEBHOOK_PLUGIN = "http"
_WEBHOOK_STEP = f"sink {WEBHOOK_PLUGIN}"
"""Names the webhook sink at the beginning of its errors, and in the field `step` of a dead letter."""
_SAMPLE_KEY = "a1" * 8
"""A value that looks like a key. With it, `rate_credential` tells whether a name can be that of a credential."""

_PARAMETER = re.compile(r"(?<=[?&;#])([\w.$%\[\]-]{1,64})=([^&;#\s\"]*[^&;#\s\"':,)])")
_PASSWORD = re.compile(r"(://[^/?#:\s]*:)([^/?#\s]+)(?=@)")
_ORIGIN = re.compile(r"https?://[^/?#\s]*", re.IGNORECASE)
_URL_IN_TEXT = re.compile(r"(https?://[^/?#\s]+)([/?]\S*[^\s:;,'\")])", re.IGNORECASE)


def mask_url_credentials(text: str) -> str:
    """Mask the passwords and the credential parameters of the URLs in a text. The URLs may be relative."""
    if "@" in text:
        text = _PASSWORD.sub(rf"\1{MASK}", text)
    return _PARAMETER.sub(_mask_parameter, text) if "=" in text else text


def _mask_parameter(match: re.Match[str]) -> str:
    name, value = match.groups()
    return f"{name}={MASK}" if _is_credential(name, value) else match[0]


def _is_credential(name: str, value: object) -> bool:
    """Check whether a parameter has a credential as plain text, and not a placeholder or the name of a secret."""
    if not isinstance(value, str | int) or str(value).startswith("{") or value == "":
        return False
    name = unquote(name).removesuffix("]").replace("[", ".")
    ratings = (rate_credential(name, text, in_request=True) for text in (str(value), _SAMPLE_KEY))
    return min(ratings) >= Certainty.LIKELY


def mask_webhook_url(url: str) -> str:
    """Keep only the server of a webhook's URL, since any other part may be its token. A relative URL has no server."""
    origin = _ORIGIN.match(url)
    if origin is None:
        return MASK if url else url
    return url if url[origin.end() :] in ("", "/") else f"{origin[0]}/{MASK}"


def mask_url_paths(text: str) -> str:
    """Keep only the server of each URL in a text. Its path is also masked where the text repeats it alone."""
    for _, path in _URL_IN_TEXT.findall(text):
        text = re.sub(rf"(?<![:/]){re.escape(path)}(?![\w/])", f"/{MASK}", text)
    return text


def mask_document(value: Any) -> Any:
    """Return a copy of a JSON value, such as a task or any answer of the API, as a viewer may see it.

    The `record` of a dead letter is collected data, and stays as it is.
    """
    if isinstance(value, str):
        before, step, error = value.partition(f"{_WEBHOOK_STEP}: ")
        return mask_url_credentials(before + step + mask_url_paths(error) if step else value)
    if isinstance(value, list):
        return [mask_document(item) for item in value]
    if not isinstance(value, dict):
        return value

    masked = {name: _mask_member(name, item) for name, item in value.items()}
    if value.get("step") == _WEBHOOK_STEP and isinstance(value.get("reason"), str):
        masked["reason"] = mask_url_paths(masked["reason"])

    # A lost edit and a conflict show one part of a task, and name it as "sink.url" or "set sink.url".
    part = value.get("part") or value.get("action")
    if isinstance(part, str) and "value" in value:
        masked["value"] = mask_task_part(part.removeprefix("set ").split("."), value["value"])
    return masked


def mask_task_part(path: Sequence[str], value: Any) -> Any:
    """Mask one value of a task, given the keys that lead to it.

    The plugin of a sink is not known here, so each sink with an HTTP or a relative URL counts as a webhook.
    """
    *parents, name = [key for key in path if not key.isdigit()] or [""]
    is_sink_url = parents == ["sink"] and name in ("url", "connection_url") and isinstance(value, str)
    if is_sink_url and (_ORIGIN.match(value) or ":" not in value.partition("/")[0]):
        return mask_url_credentials(mask_webhook_url(value))
    if parents[-1:] == ["params"] and _is_credential(name, value):
        return MASK
    return _mask_member(name, value)


def _mask_member(name: str, value: Any) -> Any:
    if name == "record":
        return value
    if name == "sink":
        value = [_mask_sink(sink) for sink in value] if isinstance(value, list) else _mask_sink(value)
    elif name == "params" and isinstance(value, dict):
        value = {key: _mask_parameter_values(key, item) for key, item in value.items()}
    return mask_document(value)


def _mask_parameter_values(name: str, value: Any) -> Any:
    if isinstance(value, list):
        return [_mask_parameter_values(name, item) for item in value]
    return MASK if _is_credential(name, value) else value


def _mask_sink(sink: Any) -> Any:
    if not _is_webhook(sink):
        return sink
    masked = sink | {"url": mask_webhook_url(sink["url"])}

    # Do not mask the connection's URL in the same way. If the two were equal, a submit would take the URL for that of
    # the connection, and accept it.
    address, separator, fingerprint = str(sink.get("connection_url")).partition("#")
    if origin := _ORIGIN.match(address):
        masked["connection_url"] = origin[0] + separator + fingerprint
    return masked


def _is_webhook(sink: Any) -> bool:
    """Check whether a value is the table of a webhook sink whose URL is plain text."""
    return isinstance(sink, dict) and sink.get("plugin") == WEBHOOK_PLUGIN and isinstance(sink.get("url"), str)


def find_masks(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the keys that lead to each value of a task that `mask_document` has masked."""
    if isinstance(value, list | tuple):
        for item in value:
            yield from find_masks(item, path)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from find_masks(item, (*path, name))
    elif isinstance(value, str) and MASK in value and _is_masked(path, value):
        yield path


def _is_masked(path: tuple[str, ...], text: str) -> bool:
    if path == ("sink", "url") and text.rpartition("/")[2] == MASK:
        return True
    parameters = _PARAMETER.findall(text)
    if path[-2:-1] == ("params",):
        parameters.append((path[-1], text))
    has_masked_parameter = any(value == MASK and _is_credential(name, _SAMPLE_KEY) for name, value in parameters)
    return has_masked_parameter or any(password == MASK for _, password in _PASSWORD.findall(text))

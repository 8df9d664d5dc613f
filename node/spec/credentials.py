"""Finds credentials that a task holds as plain text. Whoever may export the task can read them."""

import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import msgspec

from collect_node._plugin.remedies import Phrase
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.problems import MASK, SpecProblems, escape_pointer
from plugins.shared.options.credential_names import Certainty, is_credential, rate_credential
from plugins.shared.options.url_masks import find_masks

MIN_KEY_LENGTH = 16
"""The length from which the parameter `key` of a web page counts as a credential, not as an id or a search term."""
_URL_WITH_PASSWORD = re.compile(r"\w+://[^/?#]*:[^/?#]*@")
_FREE_TABLES = (".auth.body", ".login.fields", "steps.env", "targets.values")
"""Tables in which the user chooses the names."""
_REQUEST_TABLES = (".headers", ".params")
_CREDENTIAL_PLACE = re.compile(
    "|".join(["://", "config", *(table.rpartition(".")[2] for table in (*_REQUEST_TABLES, *_FREE_TABLES))]).encode()
)
"""The JSON of every task in which `_find_credentials` can find anything has one of these texts."""
_AUTH_REMEDY = 'send it as {secret = "NAME"} in body or headers of auth'
_SIGN_IN_URLS = {
    "auth/url": f"{_AUTH_REMEDY}, or move auth to a connection, which is stored as a secret",
    "auth/token_url": f"{_AUTH_REMEDY}, or move auth to a connection, which is stored as a secret",
    "catalog/auth/url": _AUTH_REMEDY,
    "catalog/auth/token_url": _AUTH_REMEDY,
    "login/url": 'send it as {secret = "NAME"} in fields of login, or in headers',
}
"""Maps the path of an option with a sign-in URL to the remedy for a credential in that URL."""


def _may_have_credentials(spec: TaskSpec) -> bool:
    """Rule out most tasks by searching their JSON, which is much faster than walking all their options.

    False is certain; see `_CREDENTIAL_PLACE`. After True, the options are examined one by one.
    """
    return _CREDENTIAL_PLACE.search(msgspec.json.encode(spec)) is not None


def list_credential_warnings(spec: TaskSpec) -> list[str]:
    """Return one warning for each credential, with its location and the remedy."""
    if not _may_have_credentials(spec):
        return []

    sections = {"source": spec.source, "sink": list(spec.sink), "transform": list(spec.transform)}
    if spec.streams:
        sections |= {f"streams.{name}.transform": rule.transform for name, rule in spec.streams.items()}
        sections |= {f"streams.{name}.source": rule.source or {} for name, rule in spec.streams.items()}
    if spec.targets:
        sections |= {"targets.source": spec.targets.source or {}, "targets.values": spec.targets.values or []}
    if spec.steps:
        sections["steps"] = [{"args": step.args, "env": step.env} for step in spec.steps]
    return [
        f"{location} holds a credential as plain text, which everybody with access to the API can read: store it with "
        f"`collect secrets set NAME`, and write {remedy} instead"
        for name, tables in sections.items()
        if tables
        for location, remedy in _find_credentials(tables, name)
    ]


def refuse_masked_values(spec: TaskSpec, problems: SpecProblems) -> None:
    """Report each value of a task that was masked when the task was shown to a viewer."""
    for path in dict.fromkeys(find_masks(msgspec.to_builtins(spec))):
        problems.add(
            "".join(f"/{escape_pointer(key)}" for key in path),
            f"has {MASK} in place of a credential, as in a task that a viewer has exported",
            remedy="write the real value, or export the task with the role operator",
        )


def has_url_password(url: object) -> bool:
    return isinstance(url, str) and _URL_WITH_PASSWORD.match(url) is not None


def list_url_credentials(url: object) -> list[str]:
    """List the names of the credentials that an HTTP address has in clear text."""
    if not (isinstance(url, str) and url.lower().startswith(("http://", "https://"))):
        return []
    query = parse_qsl(url.partition("?")[2].partition("#")[0])
    return [name[:64] for name, value in query if is_credential(name, in_request=True) and _is_literal_text(value)]


def refuse_url_credentials(table: PluginTable, pointer: str, problems: SpecProblems) -> None:
    """Report a token in the HTTP address of a source or sink that has the option `params`, without repeating it."""
    for option in ("url", "path"):
        for name in list_url_credentials(table.get(option)):
            store = Phrase("new-secret", "run `collect secrets set NAME`")
            problems.add(
                f"{pointer}/{option}",
                f"has the credential {name} in clear text",
                remedy=f'{store}, and move it to params = {{{name} = {{secret = "NAME"}}}}',
            )

    parents = table.get("parent")
    if isinstance(parents, dict):
        refuse_url_credentials(parents, f"{pointer}/parent", problems)
    elif isinstance(parents, list):
        for index, parent in enumerate(parents):
            if isinstance(parent, dict):
                refuse_url_credentials(parent, f"{pointer}/parent/{index}", problems)


def refuse_sign_in_credentials(table: PluginTable, pointer: str, problems: SpecProblems) -> None:
    """Report a token or a password in an address at which a source or sink signs in, without repeating it."""
    for path, remedy in _SIGN_IN_URLS.items():
        url: object = table
        for option in path.split("/"):
            url = url.get(option) if isinstance(url, dict) else None
        for name in ["password"] if has_url_password(url) else list_url_credentials(url):
            problems.add(f"{pointer}/{path}", f"has the credential {name} in clear text", remedy=remedy)


def refuse_crawl_credentials(table: PluginTable, pointer: str, problems: SpecProblems) -> None:
    """Report a token in the option `urls` of a crawl.

    It must be sent in another way, because a crawl stores each address in its records.
    """
    urls = table.get("urls")
    if not isinstance(urls, list):
        return
    for index, url in enumerate(urls):
        for name, value in parse_qsl(str(url).partition("?")[2].partition("#")[0]):
            is_word = name.lower() == "key" and len(value) < MIN_KEY_LENGTH
            if is_credential(name, in_request=True) and not is_word:
                problems.add(
                    f"{pointer}/urls/{index}",
                    f"has the credential {name[:64]} in clear text",
                    remedy='remove it, and send it as headers = {Authorization = {secret = "NAME"}}, or use login',
                )


def _find_credentials(value: Any, location: str) -> Iterator[tuple[str, str]]:
    """Yield the location of each credential, and what to write instead."""
    if isinstance(value, dict):
        if value.keys() == {"secret"} and isinstance(value["secret"], str):  # it only names a secret
            return
        in_request = location.endswith(_REQUEST_TABLES)
        has_free_names = in_request or location.endswith(_FREE_TABLES) or ".config." in f"{location}."
        for key, inner in value.items():
            field_path = f"{location}.{key}"
            if has_free_names and _needs_warning(key, inner, in_request=in_request):
                yield field_path, '{secret = "NAME"}'
            elif type(inner) in (dict, list) or (type(inner) is str and "://" in inner):
                yield from _find_credentials(inner, field_path)
    elif isinstance(value, list):
        for inner in value:
            yield from _find_credentials(inner, location)
    elif isinstance(value, str) and "://" in value:
        yield from _find_url_credentials(value, location)


def _needs_warning(name: str, value: object, *, in_request: bool) -> bool:
    return _is_literal_text(value) and rate_credential(name, str(value), in_request=in_request) >= Certainty.LIKELY


def _find_url_credentials(url: str, location: str) -> Iterator[tuple[str, str]]:
    try:
        parts = urlsplit(url)
        query = parse_qsl(parts.query)
    except ValueError:  # more than a URL parser understands, such as a list of hosts
        return
    if ":" in parts.netloc.rpartition("@")[0]:
        yield location, 'password = {secret = "NAME"}'
    for name, value in query:
        if _needs_warning(name, value, in_request=True):
            yield location, '{secret = "NAME"} in params or headers'


def _is_literal_text(value: Any) -> bool:
    """Check whether the value is a text without a placeholder such as `{cursor}`."""
    return isinstance(value, str) and value != "" and "{" not in value

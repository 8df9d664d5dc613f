"""Decodes a plugin's options: reports all errors at once, resolves secrets, gives the JSON Schema.

The input is the plugin's table in a task file, without the keys that belong to the node (`plugin`, `key`, `mode`).
Valid options need one `msgspec.convert`. Only if that fails are the fields checked one by one, so that the user
sees every error.

Secrets. A field of type `Secret` accepts only `{secret = NAME}`; `MaybeSecret` accepts plain text as well. Both are a
`str` for the plugin. `decode_options` leaves the secret's name in the field. `resolve_options` puts its value there and
is called only where the plugin runs.
"""

import difflib
import functools
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar, get_args, get_origin

import msgspec

from collect_node._plugin.hosts import InvalidHost, is_allowed_host, parse_hosts, walk_options
from collect_node._plugin.options import ADD_OPTION, NEEDS_SECRET, OptionProblem
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import CollectError, InvalidOption, Plugin, Retryable

OptionsT = TypeVar("OptionsT", bound=msgspec.Struct)
OptionPath = tuple[str, ...]

MASK = "***"
MAX_ERRORS = 100
"""Errors reported for one table of options. More would not help the user and take long to find."""
_PASSWORD_OPTION = re.compile(r"(?<=password=)[^&]*|(?<=properties=)[^&]*", re.IGNORECASE)
"""Credentials in the query of a driver's URL."""
ANY_ITEM = "*"
"""Stands in a path for every item of a list or every value of a table."""

_SECRET_SCHEMA = {
    "type": "object",
    "properties": {"secret": {"type": "string"}},
    "required": ["secret"],
    "additionalProperties": False,
}
_ROUTING_HEADER = re.compile(
    r"(.*[-_])?(host(name)?|authority)([-_].*)?|forwarded|x[-_]forwarded[-_]server|x[-_](original|rewrite)[-_]ur[li]",
    re.IGNORECASE,
)
"""Headers by which a proxy or CDN chooses the site that gets a request."""
HOST_REMEDY = (
    f"correct the task, or store the secret again with {Phrase('store-secret')} and name this host with --host; "
    '--host "*" allows any'
)


class OptionErrors(CollectError):
    """The options are invalid. `problems` lists at most MAX_ERRORS errors. Nothing was changed."""

    code = "options"

    def __init__(self, problems: list[OptionProblem]) -> None:
        super().__init__("; ".join(f"{p.pointer or '/'}: {p.message}" for p in problems))
        self.problems = problems


def suggest_nearest_name(name: str, known: Iterable[str], otherwise: str) -> str:
    """Return the remedy for an unknown name: the most similar known one, or `otherwise` if none is similar."""
    near = find_nearest_name(name, known)
    return f"did you mean {near}?" if near else otherwise


def find_nearest_name(name: str, known: Iterable[str]) -> str | None:
    """Return the known name that is most similar to `name`, or None if none is similar."""
    names = sorted(known)
    other_cases = [other for other in names if other != name and other.casefold() == name.casefold()]
    return next(iter(other_cases or difflib.get_close_matches(name, names, n=1)), None)


class SecretName(str):
    """The name of a secret that stands for the option `url` while a task is checked. It cannot be checked as a URL."""

    __slots__ = ()


def decode_options(kind: type[OptionsT], data: Mapping[str, Any]) -> OptionsT:
    """Decode the options, with the names of secrets in place of their values. Raises OptionErrors with all errors."""
    has_secret_url = isinstance(data.get("url"), dict)  # others get plain text, since msgspec encodes no subclass of it
    return _convert_options(kind, data, SecretName if has_secret_url else str)


def build_converter(kind: type[OptionsT]) -> Callable[[Mapping[str, Any]], OptionsT]:
    """Return a faster `decode_options` for many tables. Its msgspec.ValidationError explains nothing."""
    if _list_secret_paths(kind):
        return functools.partial(decode_options, kind)
    return functools.partial(msgspec.convert, type=kind)


def list_secrets(kind: type[msgspec.Struct], data: Mapping[str, Any]) -> list[str]:
    """List the names of the secrets that the options use, sorted and unique. The options may be invalid."""
    names: set[str] = set()

    def record_name(name: str) -> str:
        names.add(name)
        return name

    _substitute_secrets(kind, data, record_name)
    return sorted(names)


def resolve_options(kind: type[OptionsT], data: Mapping[str, Any], lookup: Callable[[str], str | None]) -> OptionsT:
    """Decode the options, with the values of secrets. Raises OptionErrors.

    `lookup` returns the value of a secret on this node. If it returns None, Retryable is raised.
    """

    def look_up_secret(name: str) -> str:
        if (secret := lookup(name)) is None:
            raise Retryable(f"this node has no value for the secret {name!r}; store it there", code="secret")
        return secret

    return _convert_options(kind, data, look_up_secret)


def build_schema(kind: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of the options, self-contained. A secret is the object `{"secret": NAME}`."""
    (top,), parts = msgspec.json.schema_components([kind], ref_template="#/$defs/{name}")
    own = parts.pop(str(top["$ref"]).rpartition("/")[2])
    whole: dict[str, Any] = _declare_secrets({**own, "$defs": parts} if parts else own)
    return whole


def list_option_names(kind: type[msgspec.Struct]) -> list[str]:
    """List the names of the options, sorted. An option in a nested table has a dotted path, such as "tls.verify"."""
    return sorted(set(_iter_option_names(kind, "", ())))


def _iter_option_names(kind: Any, prefix: str, enclosing: tuple[type, ...]) -> Iterator[str]:
    """Yield the options that a type declares. `enclosing`: the tables around it, which a recursive type repeats."""
    members = [member for member in _split_union(kind) if member not in enclosing]
    if any(member in (Any, dict) or get_origin(member) is dict for member in members):
        return  # the option accepts a table with any keys

    for member in members:
        if get_origin(member) in (list, tuple):
            for item in get_args(member):
                yield from _iter_option_names(item, prefix, enclosing)
        elif isinstance(member, type) and issubclass(member, msgspec.Struct):
            if tag_field := member.__struct_config__.tag_field:
                yield prefix + tag_field
            for field in msgspec.structs.fields(member):
                name = prefix + field.encode_name
                yield name
                yield from _iter_option_names(field.type, f"{name}.", (*enclosing, member))


def _declare_secrets(node: Any) -> Any:
    """Replace the string that msgspec declares for a secret by the object that a task file holds."""
    if isinstance(node, list):
        return [_declare_secrets(item) for item in node]
    if not isinstance(node, dict):
        return node
    if "x-secret" in node:
        annotations = {key: value for key, value in node.items() if key not in ("type", "x-secret")}
        if node["x-secret"] is None:
            return annotations
        return annotations | (_SECRET_SCHEMA if node["x-secret"] else {"anyOf": [{"type": "string"}, _SECRET_SCHEMA]})
    return {key: _declare_secrets(value) for key, value in node.items()}


def _convert_options(kind: type[OptionsT], data: Mapping[str, Any], secret: Callable[[str], str]) -> OptionsT:
    plain, problems = _substitute_secrets(kind, data, secret)
    try:
        options = msgspec.convert(plain, kind)
    except msgspec.ValidationError as error:
        all_problems = itertools.chain(problems, _find_struct_problems(kind, plain, "", error))
        raise OptionErrors(list(itertools.islice(all_problems, MAX_ERRORS))) from None
    if problems:
        raise OptionErrors(problems[:MAX_ERRORS])
    return options


@functools.lru_cache(maxsize=256)
def _list_secret_paths(kind: Any) -> tuple[tuple[OptionPath, bool | None], ...]:
    """List the paths of the secrets in a type, each with a flag. True: plain text is refused there. None: secrets may
    appear at any depth below the path.
    """
    return tuple(_find_secrets(kind, ()))


def _find_secrets(kind: Any, path: OptionPath) -> Iterator[tuple[OptionPath, bool | None]]:
    """Yield the paths of the secrets in a type, each with the flag that `_list_secret_paths` describes."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        for field in msgspec.structs.fields(kind):
            yield from _find_secrets(field.type, (*path, field.encode_name))
        return
    for meta in getattr(kind, "__metadata__", ()):
        if isinstance(meta, msgspec.Meta) and "secret" in (meta.extra or {}):
            yield path, (meta.extra or {})["secret"]
            return
    inner = (*path, ANY_ITEM) if get_origin(kind) in (dict, list, tuple) else path
    for part in get_args(kind):
        yield from _find_secrets(part, inner)


def _substitute_secrets(
    kind: type[msgspec.Struct], data: Mapping[str, Any], secret: Callable[[str], str]
) -> tuple[Any, list[OptionProblem]]:
    """Return the data with `secret(NAME)` for each `{secret: NAME}`, and the errors."""
    plain: Any = data
    problems: list[OptionProblem] = []
    for path, strict in _list_secret_paths(kind):
        if not _is_left_out(data, path):  # most options are
            plain = _replace_at_path(plain, path, "", functools.partial(_substitute_secret, strict, secret, problems))
    return plain, problems


def _is_left_out(data: Any, path: OptionPath) -> bool:
    """Check whether a table on the path lacks the next key. Lists are not searched."""
    for step in path:
        if step == ANY_ITEM or not isinstance(data, dict):
            return False
        if step not in data:
            return True
        data = data[step]
    return False


def _replace_at_path(data: Any, path: OptionPath, location: str, change: Callable[[Any, str], Any]) -> Any:
    """Return a copy of `data` with `change` applied at the path. Data without that path stays as it is."""
    if not path:
        return change(data, location)
    step = path[0]
    rest = path[1:]
    if isinstance(data, Mapping):
        keys = [key for key in data if step in (ANY_ITEM, key)]
        changed = {key: _replace_at_path(data[key], rest, _extend_pointer(location, key), change) for key in keys}
        return {**data, **changed}
    if isinstance(data, list) and step == ANY_ITEM:
        return [_replace_at_path(item, rest, f"{location}/{index}", change) for index, item in enumerate(data)]
    return data


def _substitute_secret(
    strict: bool | None,  # noqa: FBT001 -- bound by partial
    secret: Callable[[str], str],
    problems: list[OptionProblem],
    value: Any,
    location: str,
) -> Any:
    """Replace `{secret = NAME}` at one place. Adds a problem for any other value that is not allowed there.

    `strict`: True: only a secret is allowed. False: plain text is allowed too. None: any value is allowed, and it may
    have secrets at any depth.
    """
    name = value.get("secret") if isinstance(value, dict) and len(value) == 1 else None
    if isinstance(name, str) and name:
        return secret(name)

    if strict is None and isinstance(value, dict | list):
        inner = functools.partial(_substitute_secret, strict, secret, problems)
        if isinstance(value, dict):
            return {key: inner(item, location) for key, item in value.items()}
        return [inner(item, location) for item in value]

    if value is None or strict is None or (not strict and isinstance(value, str)):
        return value
    problems.append(
        OptionProblem(
            pointer=location,
            message="must name a secret, not contain its value",
            value=MASK,
            allowed="{secret = NAME}",
            remedy="store the value as a secret on the nodes and write its name here",
            code=NEEDS_SECRET,
        )
    )
    return MASK


def _find_struct_problems(
    kind: type[msgspec.Struct], data: Any, location: str, error: msgspec.ValidationError
) -> Iterator[OptionProblem]:
    """Yield every error of one struct. If no field has one, yield `error`, which converting the whole struct raised."""
    if not isinstance(data, Mapping):
        type_name = "nothing" if data is None else type(data).__name__
        yield OptionProblem(pointer=location, message=f"must be a table, not {type_name}", value=data)
        return
    problems = _find_field_problems(kind, data, location)
    yield next(problems, None) or _report_refused_option(location, data, error)
    yield from problems


def _find_field_problems(kind: type[msgspec.Struct], data: Mapping[str, Any], location: str) -> Iterator[OptionProblem]:
    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    for key, value in data.items():
        if key not in fields:
            yield _report_unknown_option(location, key, value, fields)
    for name, field in fields.items():
        if name in data:
            yield from _find_value_problems(field.type, data[name], _extend_pointer(location, name))
        elif field.required:
            yield OptionProblem(
                pointer=_extend_pointer(location, name),
                message="is missing",
                remedy=ADD_OPTION.format(name=name) + _format_examples(field.type),
                code="missing",
            )


def _format_examples(kind: Any) -> str:
    """Return the end of a remedy, with the texts that `about` gives as examples of an option; "" without any."""
    metas = [meta for meta in get_args(kind) if isinstance(meta, msgspec.Meta)]
    examples = [example for meta in metas for example in meta.examples or ()]
    texts = [msgspec.json.encode(example).decode() for example in examples if isinstance(example, str)]
    return f", such as {' or '.join(texts)}" if texts else ""


def _report_refused_option(location: str, data: Mapping[str, Any], error: msgspec.ValidationError) -> OptionProblem:
    cause = error.__cause__
    if not isinstance(cause, InvalidOption):
        return OptionProblem(pointer=location, message=_format_error(error))
    pointer = _extend_pointer(location, cause.field)
    value = mask_secrets(data.get(cause.field))
    if cause.key is not None and isinstance(value, Mapping):
        pointer = _extend_pointer(pointer, cause.key)
        value = value.get(cause.key)
    return OptionProblem(
        pointer=pointer,
        message=cause.message,
        value=_PASSWORD_OPTION.sub(MASK, value) if isinstance(value, str) else value,
        allowed=cause.allowed,
        remedy=cause.remedy,
        code=cause.code,
    )


def _report_unknown_option(location: str, key: Any, value: Any, known: Iterable[str]) -> OptionProblem:
    names = sorted(known)
    near = find_nearest_name(str(key), names)
    removal = "move it above the first table of the task" if key == "expect" else f"remove {key}"
    return OptionProblem(
        pointer=_extend_pointer(location, key),
        message="is not an option of this plugin",
        code="unknown",
        value=mask_secrets(value),
        allowed=names,
        remedy=f"did you mean {near}?" if near else removal,
    )


def _find_value_problems(kind: Any, value: Any, location: str) -> Iterator[OptionProblem]:
    """Yield the errors of one value. Descend into structs, lists and dicts, so that each error has its own pointer."""
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        problems = _find_nested_problems(kind, value, location, error)
        yield next(problems, None) or _report_wrong_value(kind, value, location, error)
        yield from problems


def _find_nested_problems(
    kind: Any, value: Any, location: str, error: msgspec.ValidationError
) -> Iterator[OptionProblem]:
    """Yield the errors inside a struct, a table or a list. In a union, the member that suits the value is checked."""
    for part in _split_union(kind):
        origin = get_origin(part)
        arguments = get_args(part)
        if isinstance(part, type) and issubclass(part, msgspec.Struct) and isinstance(value, Mapping):
            yield from _find_struct_problems(part, value, location, error)
            return
        if origin is dict and isinstance(value, Mapping):
            for key, item in value.items():
                yield from _find_value_problems(arguments[1], item, _extend_pointer(location, key))
        elif origin in (list, tuple) and isinstance(value, list) and arguments:
            for index, item in enumerate(value):
                yield from _find_value_problems(arguments[0], item, f"{location}/{index}")


def _report_wrong_value(kind: Any, value: Any, location: str, error: msgspec.ValidationError) -> OptionProblem:
    description = msgspec.json.schema(kind)
    allowed = description.get("enum") or description.get("type")
    if allowed is None:
        allowed = [part.get("type") for part in description.get("anyOf", ()) if part.get("type")] or None
    return OptionProblem(
        pointer=location,
        message=_format_error(error),
        value=mask_secrets(value),
        allowed=allowed,
        code=classify_validation_error(error),
    )


def _split_union(kind: Any) -> tuple[Any, ...]:
    """Return the members of a union, without the metadata of `Annotated`; for other types the type itself."""
    if hasattr(kind, "__metadata__"):
        return _split_union(kind.__origin__)
    if get_origin(kind) in (dict, list, tuple) or not get_args(kind):
        return (kind,)
    return tuple(inner for part in get_args(kind) for inner in _split_union(part))


def mask_secrets(value: Any) -> Any:
    """Return the value as errors may show it: everything under a key `secret` is masked."""
    if isinstance(value, Mapping):
        return {key: MASK if key == "secret" else mask_secrets(item) for key, item in value.items()}
    return value


def classify_validation_error(error: msgspec.ValidationError) -> str:
    """Return the code "structure" if msgspec has got a string in place of a list or a table."""
    return "structure" if re.match(r"Expected `(array|object)\b.*, got `str`", str(error)) else ""


def _format_error(error: msgspec.ValidationError) -> str:
    return str(error).partition(" - at `")[0]


def _extend_pointer(pointer: str, key: object) -> str:
    """Append an escaped token to a JSON pointer (RFC 6901)."""
    return f"{pointer}/" + str(key).replace("~", "~0").replace("/", "~1")


def list_recipients(plugin: type[Plugin], options: Any) -> list[str]:
    """List all that may receive a secret: the plugin's addresses, and sites named in headers such as `ServiceHost`."""
    routed = [host for name, value in walk_options(options) if name == "headers" for host in list_routed_hosts(value)]
    connected = list(plugin.list_hosts(options))
    return connected + routed if connected else []


def list_routed_hosts(headers: object) -> list[str]:
    """List the values of the headers with which a proxy chooses the site."""
    pairs = headers.items() if isinstance(headers, dict) else ()
    return [str(value) for name, value in pairs if _ROUTING_HEADER.fullmatch(name)]


def check_recipients(secret: str, allowed: Iterable[str], recipients: Iterable[str]) -> str | None:
    """Explain why the secret may not go to these URLs or hosts. None: it may.

    `allowed`: the hosts that the secret may go to. `*.example.org` means all names below example.org.
    """
    may_go = f"the secret {secret!r} may go only to {', '.join(allowed) or 'no host'}"
    try:
        hosts = [host for address in recipients for host in parse_hosts(address)]
    except InvalidHost as error:
        return f"{may_go}, and {error}"
    if not hosts:
        return f"{may_go}, and this plugin names no host that it connects to"
    foreign = next((host for host in hosts if not is_allowed_host(host, allowed)), None)
    return None if foreign is None else f"{may_go}, not to {foreign}"

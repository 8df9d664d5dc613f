"""Derives from a function's signature how its arguments are read from a request. This runs once, at import.

    argument                          value
    `request: web.Request`            the request itself
    `caller: Caller`                  the sender's token
    `x: Annotated[T, From(function)]` what `function` returns; its own arguments are read by the same rules
    `body: SomeStruct`                the JSON body (read by `node.api.route`)
    any other                         a parameter: in the path if the path names it, otherwise in the query

A parameter is a `str`, `int`, `bool` or `Literal`, with bounds or a pattern in `msgspec.Meta`. It is required unless it
has a default. Its description stands under `Args:` in the docstring, or in a `Param`.
"""

import dataclasses
import inspect
import re
from collections.abc import Callable, Collection, Iterator
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

import msgspec
from aiohttp import web

from node.api.context import Caller, get_caller
from node.base.problems import build_parameter_error

_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}
_SOURCES = {"path": "match_info", "query": "query", "header": "headers"}
_INJECTED: dict[Any, Callable[[web.Request], Any]] = {web.Request: lambda request: request, Caller: get_caller}


@dataclasses.dataclass(frozen=True, slots=True)
class Param:
    """What the name and type of an argument do not say about a parameter. Put it in `Annotated`.

    Attributes:
        about: The description for /openapi.json.
        name: The name in the request, if it differs from the argument's.
        where: Give "header" for a header.
        shape: The type for /openapi.json, if the function parses the text itself.
        error: The message for a text that does not match the pattern or the `Literal`.
        required: Describe the parameter as required although the argument has a default.

    """

    about: str = ""
    name: str = ""
    where: Literal["path", "query", "header"] = "query"
    shape: Any = None
    error: str = "is not valid"
    required: bool = False


class From(NamedTuple):
    """Marks an argument that `function` computes from other parts of the request. Put it in `Annotated`."""

    function: Callable[..., Any]


class _Reader(NamedTuple):
    """Reads one parameter. `source`: the attribute of the request that holds it."""

    argument: str
    source: str
    param: Param
    parse: Callable[[str], Any] | None
    has_default: bool


class RequestSignature:
    """The arguments of a route's method, or of a function in `From`.

    Attributes:
        summary: The first paragraph of the docstring.
        description: The rest of the docstring, without `Args:`.
        body: The type of the argument `body`, or None.

    """

    def __init__(self, function: Callable[..., Any], path_variables: Collection[str]) -> None:
        self.function = function
        self.summary, self.description, descriptions = _split_docstring(inspect.getdoc(function) or "")
        self.body: Any = None
        self.nested: list[RequestSignature] = []
        self._readers: list[_Reader] = []
        self._computed: dict[str, Callable[[web.Request], Any]] = {}

        for name, argument in inspect.signature(function).parameters.items():
            shape, marker = _split_annotation(argument.annotation)
            if name == "body":
                self.body = shape
            elif isinstance(marker, From):
                self.nested.append(RequestSignature(marker.function, path_variables))
                self._computed[name] = self.nested[-1].call_function
            elif shape in _INJECTED:
                self._computed[name] = _INJECTED[shape]
            elif name != "self":
                param = dataclasses.replace(marker, about=descriptions.get(name, marker.about))
                self._readers.append(_build_reader(argument, shape, param, path_variables))

    def list_params(self) -> Iterator[Param]:
        """List the parameters, including those that the functions in `From` read."""
        yield from (reader.param for reader in self._readers)
        for signature in self.nested:
            yield from signature.list_params()

    def read_arguments(self, request: web.Request) -> dict[str, Any]:
        """Read all arguments except `body`. Raises Refused 400 for a missing or invalid parameter."""
        arguments = {}
        for argument, source, param, parse, has_default in self._readers:
            texts = getattr(request, source)
            if param.name in texts:
                arguments[argument] = parse(texts[param.name]) if parse else texts[param.name]
            elif not has_default:
                raise build_parameter_error(param.name, f"is needed: {param.about[:1].lower()}{param.about[1:-1]}")
        for argument, compute in self._computed.items():
            arguments[argument] = compute(request)
        return arguments

    def call_function(self, request: web.Request) -> Any:
        """Call the function with its arguments from this request."""
        return self.function(**self.read_arguments(request))


def _build_reader(argument: inspect.Parameter, shape: Any, marker: Param, path_variables: Collection[str]) -> _Reader:
    """Build the reader of a parameter. What its `marker` leaves open follows from the argument and its type."""
    has_default = argument.default is not argument.empty
    wire_name = marker.name or argument.name
    param = dataclasses.replace(
        marker,
        name=wire_name,
        where="path" if wire_name in path_variables else marker.where,
        shape=marker.shape or shape,
        required=marker.required or not has_default,
    )
    return _Reader(argument.name, _SOURCES[param.where], param, _build_parser(param, shape), has_default)


def _split_docstring(docstring: str) -> tuple[str, str, dict[str, str]]:
    """Split a docstring into its summary, its description, and the description of each argument."""
    text, _, arguments = docstring.partition("\nArgs:\n")
    summary, _, description = text.partition("\n\n")
    entries = re.findall(r"^    (\w+): (.*(?:\n     .*)*)", arguments, re.MULTILINE)
    descriptions = {name: " ".join(about.split()) for name, about in entries}
    return " ".join(summary.split()), description.strip(), descriptions


def _split_annotation(annotation: Any) -> tuple[Any, Param | From]:
    """Separate the marker from the type. `None` is dropped from a union: it only stands for an absent parameter."""
    if get_origin(annotation) in (Union, UnionType):
        return _split_annotation(next(member for member in get_args(annotation) if member is not NoneType))
    if get_origin(annotation) is not Annotated:
        return annotation, Param()
    inner, *extras = get_args(annotation)
    shape, marker = _split_annotation(inner)
    for extra in extras:
        if isinstance(extra, Param | From):
            marker = extra
        else:
            shape = Annotated[shape, extra]
    return shape, marker


def _build_parser(param: Param, shape: Any) -> Callable[[str], Any] | None:
    """Build the function that checks and converts the text of a parameter. None: any text is passed as it is."""
    info = msgspec.inspect.type_info(shape)
    match info.type if isinstance(info, msgspec.inspect.Metadata) else info:
        case msgspec.inspect.BoolType():
            return lambda text: _parse_boolean(param, text.lower())
        case (
            msgspec.inspect.IntType(ge=int(low), le=int(high))
            | msgspec.inspect.LiteralType(values=(int(low), *_, int(high)))
        ):
            return lambda text: _parse_integer(param, text, range(low, high + 1))
        case msgspec.inspect.LiteralType():
            return lambda text: _check_choice(param, text, get_args(shape))
        case msgspec.inspect.StrType(pattern=str(pattern)):
            compiled = re.compile(pattern)
            return lambda text: _check_pattern(param, text, compiled)
        case msgspec.inspect.StrType():
            return None
        case _:
            raise TypeError(f"the parameter {param.name} must be a str, bool, Literal, or int with ge and le")


def _parse_boolean(param: Param, text: str) -> bool:
    if text not in _BOOLEANS:
        raise build_parameter_error(param.name, "must be true or false", value=text[:64], allowed=sorted(_BOOLEANS))
    return _BOOLEANS[text]


def _parse_integer(param: Param, text: str, allowed: range) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 20 and int(text) in allowed):
        raise build_parameter_error(
            param.name, f"must be a whole number from {allowed[0]} to {allowed[-1]}", value=text[:64]
        )
    return int(text)


def _check_choice(param: Param, text: str, choices: Collection[str]) -> str:
    if text not in choices:
        raise build_parameter_error(param.name, param.error, value=text[:64], allowed=list(choices))
    return text


def _check_pattern(param: Param, text: str, pattern: re.Pattern[str]) -> str:
    if not pattern.fullmatch(text):
        raise build_parameter_error(param.name, param.error, value=text[:64])
    return text

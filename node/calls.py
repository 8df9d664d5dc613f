"""Declares calls: typed requests that one node sends to another, or that a plugin sends to its node.

A call is a struct. Its `name`, its fields and the shape of its answer are the wire format:

    class ReadShards(Call[ShardPage], name="shards"):
        id: str
        run: str | None = None

    @handles
    async def read_shards(self, call: ReadShards) -> ShardPage: ...

    page = await rpc.call(node, ReadShards(id=task), timeout=2.0)

Nodes of different versions share a mesh. All fields are always sent, and unknown keys are ignored. So a new field of a
call or of an answer needs a default. A call to the node itself is neither copied nor checked, so do not change a call
or its answer. `node.runtime.calls` carries calls between nodes.
"""

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar, get_args

import msgspec

R = TypeVar("R")
Method = TypeVar("Method", bound=Callable[[Any, Any], Awaitable[Any]])


class _CallMeta(msgspec.StructMeta):
    """Accepts `name=` in the class statement, and records the type of the answer."""

    def __new__(
        mcs, title: str, bases: tuple[type, ...], namespace: dict[str, Any], /, name: str = "", **options: Any
    ) -> Any:
        namespace["wire_name"] = name
        if generic_bases := namespace.get("__orig_bases__"):
            namespace["answer_type"] = get_args(generic_bases[-1])[0]
        return super().__new__(mcs, title, bases, namespace, **options)


class Call(msgspec.Struct, Generic[R], metaclass=_CallMeta):
    """A request whose answer has the type `R`. A subclass without a `name` only holds fields that calls share."""

    wire_name: ClassVar[str]
    answer_type: ClassVar[Any]


class Ask(Protocol):
    """Sends a call to this node and returns the answer. Raises Refused."""

    def __call__(self, call: Call[R], /) -> Awaitable[R]: ...


class CallHandler(NamedTuple):
    """The function that answers one type of call."""

    call_type: type[Call[Any]]
    answer: Callable[[Any], Awaitable[Any]]


def handles(method: Method) -> Method:
    """Mark a method as the handler of the call that its parameter is annotated with, or of each call of a union.

    Raises TypeError if the method's return type is not the call's answer type, which mypy cannot check.
    """
    signature = inspect.signature(method)
    _, parameter = signature.parameters.values()
    call_types = get_args(parameter.annotation) or (parameter.annotation,)
    answer_type = type(None) if signature.return_annotation is None else signature.return_annotation
    for call_type in call_types:
        if call_type.answer_type != answer_type:
            raise TypeError(f"{method.__qualname__} must return {call_type.answer_type}")
    vars(method)["call_types"] = call_types
    return method


def find_handlers(*owners: object) -> dict[str, CallHandler]:
    """Return the methods of these objects that are marked with `@handles`, by the wire name of their call."""
    return {
        call_type.wire_name: CallHandler(call_type, getattr(owner, name))
        for owner in owners
        for name, function in inspect.getmembers(type(owner), inspect.isfunction)
        for call_type in vars(function).get("call_types", ())
    }

"""With which statuses an operation can be refused, read from the source: a walk over the calls that a handler can make.

What the walk follows: functions by their names in the module; methods of `self`, of the objects that a handler gets by
their types, of attributes that a constructor's annotated parameters were put into, of what a function says it returns;
what a node asks of another with a call. A refusal counts where its status stands as a number or a constant. What is
caught for good is left out.
"""

import ast
import dataclasses
import functools
import inspect
import textwrap
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from node.api.request import check_parameters, read_typed_body
from node.api.route import Route
from node.api.signature import RequestSignature
from node.base.calls import Call, CallHandler
from node.base.problems import Refused
from node.runtime.calls import Rpc
from node.service import Service, ServiceHost

GATHERING = frozenset({"call_all", "ask_live_nodes", "collect_outcomes"})
"""Methods that ask many nodes, and do not pass their refusals on."""

Callee = tuple[Any, type | None]
"""A function and the class that it is a method of."""


def _list_entry_points(route: Route) -> Iterator[Callee]:
    """List the route's method, and the functions that read its arguments."""
    yield route.handler, route.handler.__globals__.get(route.handler.__qualname__.rpartition(".")[0])
    signatures: list[RequestSignature] = list(route.signature.nested)
    for signature in signatures:
        signatures += signature.nested
        if inspect.isfunction(signature.function):
            yield signature.function, None
    if route.strict:
        yield check_parameters, None
    if route.parsed_body:
        yield read_typed_body, None


class CallGraph:
    """Walks each function once, however many handlers reach it. `operations`: calls between nodes, by name."""

    def __init__(self, operations: Mapping[str, CallHandler]) -> None:
        self._operations = operations
        self._walked: dict[Callee, set[int | Callee]] = {}

    def find_error_statuses(self, handler: Route | Callable[..., Any]) -> set[int]:
        """Return the statuses of all refusals that the handler can reach."""
        reachable: set[int] = set()
        seen: set[Callee] = set()
        open_: list[Callee] = list(_list_entry_points(handler)) if isinstance(handler, Route) else [(handler, None)]
        while open_:
            known = open_.pop()
            if known not in seen:
                seen.add(known)
                for item in self._walk(known):
                    if isinstance(item, int):
                        reachable.add(item)
                    else:
                        open_.append(item)
        return reachable

    def _walk(self, callee: Callee) -> set[int | Callee]:
        if callee not in self._walked:
            self._walked[callee] = set(_FunctionWalker(*callee, self._operations).run())
        return self._walked[callee]


@functools.cache
def _parse_function(function: Any) -> ast.AST:
    return ast.parse(textwrap.dedent(inspect.getsource(function)))


class _FunctionWalker:
    """One function: the statuses that stand in it, and what it calls."""

    def __init__(self, function: Any, owner: type | None, operations: Mapping[str, CallHandler]) -> None:
        self.function, self.owner = inspect.unwrap(function), owner
        self.names = self.function.__globals__
        self.locals: dict[str, type] = {}
        self._operations = operations

    def run(self) -> Iterator[int | Callee]:
        yield from self._visit(_parse_function(self.function))

    def _visit(self, node: ast.AST) -> Iterator[int | Callee]:
        if isinstance(node, ast.With | ast.AsyncWith) and any(map(self._suppresses_refusals, node.items)):
            return
        if isinstance(node, ast.Try) and any(map(self._swallows_refusals, node.handlers)):
            for part in (*node.handlers, *node.orelse, *node.finalbody):
                yield from self._visit(part)
            return
        if isinstance(node, ast.Call) and getattr(node.func, "attr", None) in GATHERING:
            return
        if isinstance(node, ast.Assign):
            for target, value in _split_assignment(node):
                if isinstance(target, ast.Name) and (value_type := self._infer_type(value)) is not None:
                    self.locals[target.id] = value_type
        if isinstance(node, ast.Call):
            yield from self._visit_call(node)
        if isinstance(node, ast.Attribute):
            yield from self._visit_attribute(node)
        for child in ast.iter_child_nodes(node):
            yield from self._visit(child)

    def _visit_call(self, call: ast.Call) -> Iterator[int | Callee]:
        match call.func:
            case ast.Name(id="build_refusal" | "build_problem") if call.args:
                yield from _find_integers(call.args[0])
                if isinstance(constant := self.names.get(getattr(call.args[0], "id", "")), int):
                    yield constant
            case ast.Name(id=name):
                function = self.names.get(name)
                yield from self._find_handler(function)
                if inspect.isfunction(function) and function.__module__.startswith("node."):
                    yield function, None
            case ast.Attribute(attr="read_about"):
                yield from self._find_handler(self.names.get(getattr(call.args[1], "id", "")))
            case _:
                pass

    def _find_handler(self, call_type: object) -> Iterator[Callee]:
        """Yield the method that answers this type of call, if it is one."""
        if inspect.isclass(call_type) and issubclass(call_type, Call):
            method: Any = self._operations[call_type.wire_name].answer
            yield method.__func__, type(method.__self__)

    def _visit_attribute(self, node: ast.Attribute) -> Iterator[Callee]:
        """A method that is called here, or handed on."""
        owner = self._infer_type(node.value)
        if owner is None or owner is Rpc:  # its own refusals are about calls that a node does not know
            return
        if inspect.isfunction(method := inspect.getattr_static(owner, node.attr, None)):
            yield method, owner

    def _infer_type(self, value: ast.expr) -> type | None:
        """Return the class of an expression, if the package `node` defines it."""
        match value:
            case ast.Name(id="self"):
                return self.owner
            case ast.Name(id=name):
                return self.locals.get(name)
            case ast.Attribute(value=inner, attr=name):
                owner = self._infer_type(inner)
                return find_attribute_types(owner).get(name) if owner is not None else None
            case ast.Call(func=ast.Attribute(value=ast.Name(id="self"), attr=name)):
                method = getattr(self.owner, name, None)
                return _as_node_class(_get_type_hints(method).get("return")) if inspect.isfunction(method) else None
            case ast.Call(func=ast.Name(id=name)):
                callee = self.names.get(name)
                if inspect.isfunction(callee):
                    callee = _get_type_hints(callee).get("return")
                return _as_node_class(callee)
            case _:
                return None

    def _suppresses_refusals(self, item: ast.withitem) -> bool:
        call = item.context_expr
        return isinstance(call, ast.Call) and any(
            isinstance(part, ast.Name) and self.names.get(part.id) is Refused for part in call.args
        )

    def _swallows_refusals(self, handler: ast.ExceptHandler) -> bool:
        """It catches refusals and raises none."""
        kinds = [part.id for part in ast.walk(handler.type) if isinstance(part, ast.Name)] if handler.type else []
        catches = any(self.names.get(kind) is Refused for kind in kinds)
        return catches and not any(isinstance(part, ast.Raise) for part in ast.walk(handler))


@functools.cache
def find_attribute_types(owner: type) -> dict[str, type]:
    """The classes of the attributes that are declared, or that the constructor makes or takes."""
    classes: dict[str, type] = {"host": ServiceHost} if issubclass(owner, Service) else {}
    classes |= {name: own for name, kind in _get_type_hints(owner).items() if (own := _as_node_class(kind)) is not None}
    init = vars(owner).get("__init__")
    if dataclasses.is_dataclass(owner) or not inspect.isfunction(init):
        return classes
    hints, names = _get_type_hints(init), init.__globals__
    for node in ast.walk(_parse_function(init)):
        if not isinstance(node, ast.Assign):
            continue
        for target, value in _split_assignment(node):
            match value:
                case ast.Name(id=name):
                    kind = hints.get(name)
                case ast.Attribute(value=ast.Name(id="host"), attr=name):
                    kind = find_attribute_types(ServiceHost).get(name)
                case ast.Call(func=ast.Name(id=name)):
                    kind = names.get(name)
                case _:
                    kind = None
            if isinstance(target, ast.Attribute) and (own := _as_node_class(kind)) is not None:
                classes[target.attr] = own
    return classes


def _split_assignment(node: ast.Assign) -> list[tuple[ast.expr, ast.expr]]:
    """The pairs of `a, b = c, d`."""
    target, value = node.targets[0], node.value
    if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        return list(zip(target.elts, value.elts, strict=True))
    return [(target, value)]


def _get_type_hints(thing: Any) -> dict[str, Any]:
    """Return the type hints, or the raw annotations if a name in them exists only for the type checker."""
    try:
        return typing.get_type_hints(thing)
    except NameError:
        return dict(inspect.get_annotations(thing))


def _as_node_class(kind: Any) -> type | None:
    return kind if inspect.isclass(kind) and kind.__module__.startswith("node.") else None


def _find_integers(value: ast.expr) -> list[int]:
    return [part.value for part in ast.walk(value) if isinstance(part, ast.Constant) and isinstance(part.value, int)]

"""Checks once what many tasks have in common.

`shape_keys` defines a shape. Its first task gets the full check. For a later one, the first rule that applies
decides:

1. It sends the same request to an API as an earlier task, except for plain values in the path, the query and the body.
   No check depends on those; see `plain_requests`.
2. Its options can name no address, secret or placeholder. Their types are checked.
3. Its source gets all checks of a source, which include those of its connection and of the hosts of its secrets.

A shape never refuses a task. It leaves it to the full check, which explains the error. So the answer for a task is
the same with and without shapes.

A bulk submit has shapes of its own. Single submits share theirs, and each request compares what the check has read
from the mesh with the state of the mesh at that moment. So no change has to be announced to the cache.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.nesting import MAX_TASK_DEPTH
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import PluginOptions, Source
from collect_node.schema.access import TenantPolicy
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.check import CheckedSpec, SpecChecker, encode_spec, may_have_time_placeholder
from node.spec.effective import contains_placeholder, has_placed_sides
from node.spec.model import SpecContext
from node.spec.placeholders import CHECKED_OPTIONS
from node.spec.plain_requests import PlainRequest, split_request
from node.spec.shape_keys import CROSS_CHECKED_OPTIONS, SHAPE_OPTIONS
from node.spec.streams import knows_keys
from node.spec.target_templates import MARK
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import OptionErrors, build_converter

MAX_SHAPES = 256
"""The most shapes in a cache. The oldest one is dropped to make room."""
MAX_TASK_BYTES = 8192
"""Longest task that has a shape. Decoded, it may take thirty times its size in memory.

A shape and a task of this size together stay below the limit on the size of a task.
"""
MAX_SOURCE_BYTES = 2048
"""The most bytes of a source that is checked apart from its task. It is small, as that check has no time limit."""

_FULL_CHECK_OPTIONS = frozenset({*CROSS_CHECKED_OPTIONS, "path"})
"""A task with one of these options of its source gets the full check. A `path` decides which roots the task needs."""
_PRIORITY = next(field for field in msgspec.structs.fields(TaskSpec) if field.name == "priority")
_DEFAULT_PRIORITY = _PRIORITY.default
_decode_priority = msgspec.json.Decoder(_PRIORITY.type).decode
_decode = msgspec.json.Decoder(dict[str, Any]).decode
_encode = msgspec.json.Encoder().encode


class ShapeInputs(msgspec.Struct, frozen=True, kw_only=True):
    """What the check of a shape has read from the mesh. The shape is valid as long as these are unchanged.

    Attributes:
        policy: The policy of the task's tenant.
        connections: The connections that the check has looked up, by their keys.
        has_context: Whether the check has also read the `SpecContext`.

    """

    policy: TenantPolicy | None
    connections: Mapping[str, ConnectionInfo | None]
    has_context: bool


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """A task that has passed the full check, and lets similar tasks pass with less checking.

    Attributes:
        key: The common part of these tasks, as JSON.
        sample: The task that has passed.
        convert: Checks the types of the source's options. None if the source needs more than that.
        base_url: What precedes the path in the URL, after it was bound to its connection. It is used for tasks that
            differ only in the plain values of their request.
        inputs: What the check has read from the mesh. None if the shape serves only one request.

    """

    key: bytes
    sample: CheckedSpec
    convert: Callable[[PluginTable], object] | None
    base_url: str = ""
    inputs: ShapeInputs | None = None


class ShapeCache:
    """A cache of the newest shapes. Each key includes the tenant of the sender's token."""

    def __init__(self) -> None:
        self.shapes = OrderedDict[bytes, Shape]()
        self._context: SpecContext | None = None

    def add_shape(self, key: bytes, shape: Shape) -> None:
        self.shapes[key] = shape
        if len(self.shapes) > MAX_SHAPES:
            self.shapes.popitem(last=False)

    def update_context(self, context: SpecContext) -> None:
        """Drop the shapes that were checked against another context."""
        if context != self._context:
            self._context = context
            for key, shape in list(self.shapes.items()):
                if shape.inputs is not None and shape.inputs.has_context:
                    del self.shapes[key]


class ShapeChecker:
    """Checks the tasks of one request by their shapes. `shared` is a cache of shapes that outlasts the request."""

    def __init__(self, checker: SpecChecker, shared: ShapeCache | None = None) -> None:
        self._checker = checker
        self._is_shared = shared is not None
        self._cache = shared or ShapeCache()

    def check_by_shape(self, text: bytes) -> CheckedSpec | None:
        """Check a task given as JSON by the cached shape of an earlier task; None if it needs the full check."""
        if (parts := self._split_task(text)) is None:
            return None
        key, source, priority = parts

        request = split_request(source)
        if request is not None and (shape := self._find_shape(key + request.key)):
            own = {name: source[name] for name in request.values} | {"url": shape.base_url + request.path}
            return _build_task(shape, shape.sample.spec.source | own, priority)

        shape = self._find_shape(key)
        if shape is None or not self._check_source(shape, source):
            return None
        checked = _build_task(shape, source, priority)
        if request is not None:
            self._add_request_shape(key, request, replace(shape, sample=checked))
        return checked

    def check_in_full(self, text: bytes) -> CheckedSpec:
        """Check a task given as JSON, and keep its shape. Raises InvalidSpec."""
        checked = self._checker.check_line(text)
        self.add_shape(text, checked)
        return checked

    def add_shape(self, text: bytes, checked: CheckedSpec) -> None:
        """Cache the shape of a task that has just passed the full check of this request. `text` is its JSON.

        Does nothing if the result of that check cannot be reused for similar tasks.
        """
        spec = checked.spec
        if not _has_shape(checked) or (parts := self._split_task(text)) is None:
            return
        plugins = self._checker.get_plugin_checker(spec)
        source_class = plugins.registry.get_source(spec.source["plugin"])
        if not _has_plain_options(source_class) or get_traits(spec.source).has_dialect:
            return
        # Files and the time change without a trace in the state of the mesh.
        if self._is_shared and (plugins.has_seen_paths or spec.schedule is not None):
            return

        key, source, _ = parts
        convert = build_converter(source_class.Options) if _needs_only_types(source_class, source) else None
        shape = Shape(key=key, sample=checked, convert=convert, inputs=self._record_inputs(spec))
        self._cache.add_shape(key, shape)

    def _split_task(self, text: bytes) -> tuple[bytes, PluginTable, int] | None:
        """Return the key of a task's shape, its source and its priority. None if it can have no shape."""
        if _may_be_too_deep(text) or len(text) > MAX_TASK_BYTES:
            return None
        try:
            task = _decode(text)
            priority = _DEFAULT_PRIORITY
            if "priority" in task:
                priority = _decode_priority(_encode(task.pop("priority")))
        except (msgspec.DecodeError, ValueError):
            return None

        source = task.pop("source", None)
        if type(source) is not dict or not _FULL_CHECK_OPTIONS.isdisjoint(source):
            return None
        # The key is text, because Python treats 1, 1.0 and true as equal.
        common = {name: source[name] for name in SHAPE_OPTIONS if name in source}
        return _encode((self._checker.token_tenant, common, task)), source, priority

    def _find_shape(self, key: bytes) -> Shape | None:
        shapes = self._cache.shapes
        if key not in shapes:
            return None
        shape = shapes[key]

        if (inputs := shape.inputs) is not None:
            checker = self._checker
            if inputs.has_context:
                self._cache.update_context(checker.plugins.context)
            is_current = key in shapes and inputs.policy == checker.tenants.get(shape.sample.tenant)
            for name in inputs.connections:
                if checker.plugins.find_connection(name) != inputs.connections[name]:
                    is_current = False
            if not is_current:
                shapes.pop(key, None)
                return None

        return shape

    def _check_source(self, shape: Shape, source: PluginTable) -> bool:
        """Check the source of a task with a known shape, and bind it to its connection. Returns whether it has passed.

        Only the types are checked if the options can name no address, secret or placeholder.
        """
        text = _encode(source)
        if len(text) > MAX_SOURCE_BYTES or may_have_time_placeholder(text):
            return False
        if shape.convert is None or _may_have_references(text):
            return not contains_placeholder(text, MARK) and self._checker.accepts_source(shape.sample.spec, source)

        options = {**source}
        del options["plugin"]
        try:
            shape.convert(options)
        except (msgspec.ValidationError, OptionErrors):
            return False
        return True

    def _add_request_shape(self, key: bytes, request: PlainRequest, shape: Shape) -> None:
        """Cache a shape for the tasks whose API request differs from the sample's only in plain values."""
        spec = shape.sample.spec
        if get_traits(spec.source).is_api and len(shape.sample.data) <= MAX_TASK_BYTES:
            base_url = spec.source["url"].removesuffix(request.path)
            inputs = self._record_inputs(spec)
            self._cache.add_shape(key + request.key, replace(shape, base_url=base_url, inputs=inputs))

    def _record_inputs(self, spec: TaskSpec) -> ShapeInputs | None:
        if not self._is_shared:
            return None
        plugins = self._checker.plugins
        if plugins.has_context:
            self._cache.update_context(plugins.context)
        return ShapeInputs(
            policy=self._checker.tenants.get(spec.tenant),
            connections=dict(plugins.seen_connections),
            has_context=plugins.has_context,
        )


def pick_samples(specs: Sequence[CheckedSpec]) -> Sequence[CheckedSpec]:
    """Return one task of each shape, and all tasks without one."""
    if len(specs) == 1:
        return specs
    return list({checked.shape or checked.data: checked for checked in specs}.values())


def _build_task(shape: Shape, source: PluginTable, priority: int) -> CheckedSpec:
    spec = replace(shape.sample.spec, source=source, priority=priority)
    return CheckedSpec(encode_spec(spec), spec.tenant, None, spec, shape.sample.hints, shape.key)


def _has_shape(checked: CheckedSpec) -> bool:
    """Check whether a task's shape may be cached, so that similar tasks need only a check of their source.

    It may not if the task is large or has a name, or if the check of another section, such as `[streams]` or `[range]`,
    may depend on the options of the source.
    """
    spec = checked.spec
    if spec.name is not None or spec.steps or len(checked.data) > MAX_TASK_BYTES:
        return False
    if may_have_time_placeholder(checked.data):
        return False
    if spec.targets is not None or spec.sites is not None or has_placed_sides(spec):
        return False

    names_streams = bool(spec.streams) or contains_placeholder(checked.data, STREAM_PLACEHOLDER)
    # A bound keeps its spelling if the source sends it to an API.
    has_bounds = spec.range is not None or (spec.incremental is not None and spec.incremental.start is not None)
    return not (names_streams or has_bounds)


def _has_plain_options(source: type[Source]) -> bool:
    """Check whether a source's options choose no files and no tables, so that they cannot make a sink invalid."""
    chooses_tables = knows_keys(source) or source.offers_streams or source.stream_filters
    return not (chooses_tables or source.uses_paths)


def _needs_only_types(source: type[Source], table: PluginTable) -> bool:
    """Check whether it can be enough to check only the types of a source's options."""
    has_own_checks = source.list_hosts is not Source.list_hosts or (
        source.Options.find_ignored is not PluginOptions.find_ignored
    )
    names_places = not CHECKED_OPTIONS.isdisjoint(source.Options.__struct_encode_fields__)
    return not (has_own_checks or names_places or "connection" in table or "function" in table)


def _may_be_too_deep(task: bytes) -> bool:
    """Check whether a task's JSON has enough brackets to exceed the limit of nesting, which makes decoding it unsafe.

    Brackets in strings count too. A wrong True only sends the task to the full check.
    """
    return task.count(b"[") + task.count(b"{") > MAX_TASK_DEPTH


def _may_have_references(source: bytes) -> bool:
    """Check whether an encoded source can hold a URL, a placeholder, or a nested table such as a secret.

    This runs for each task of a bulk submit, and is much faster than walking the options. A wrong True only means that
    the source gets the slower, complete check.
    """
    return b"/" in source or b"{" in source[1:]

"""Defines when two tasks have the same shape.

A *shape* is all of a task except its priority and the plain options of its source. An option is *plain* unless it is
in `SHAPE_OPTIONS`. So `url`, `params`, `path` and `config` are plain, but `connection` and `function` are not.

A submit checks a shape once; see `shapes`. A steward queues the tasks of one submission by `derive_shapes`.

Invariant: the jobs of a `JobBundle` differ only in their key and in the plain options of their source. Everything else
in their specs is equal, including the name and the priority, and their plain options name the same secrets.
"""

import re

import msgspec

from collect_node.schema.spec import TaskSpec
from node.spec.effective import may_have_key

CROSS_CHECKED_OPTIONS = (
    "placement", "program", "connection_url", "idle_timeout", "temporary_slot", "allow_hidden_rows",
)  # fmt: skip
"""The options of a source that the checks of other sections, or the services of a node, read too."""
SHAPE_OPTIONS = (
    "plugin", "connection", "proxy", "function", "digest", "code", "encoding", "timezone", *CROSS_CHECKED_OPTIONS,
)  # fmt: skip
"""The options of a source that belong to the shape.

The first ones say which code runs, and with which login. `encoding` and `timezone` are valid only on an upgraded mesh.
"""

_ShapeSource = msgspec.defstruct(
    "_ShapeSource", [(name, msgspec.Raw, None) for name in SHAPE_OPTIONS], omit_defaults=True
)
_ShapeSpec = msgspec.defstruct(
    "_ShapeSpec",
    [(name, _ShapeSource | None if name == "source" else msgspec.Raw, None) for name in TaskSpec.__struct_fields__],
    omit_defaults=True,
)
"""A spec without the plain options of its source. The values stay text, which is cheap to decode."""

_decode_shape = msgspec.json.Decoder(_ShapeSpec).decode
_SECRET_REFERENCE = re.compile(rb'\{"secret":"[^"]*"\}')


def derive_shapes(specs: list[bytes]) -> list[bytes]:
    """Return a key for each canonical spec. Tasks with equal keys have the same shape, priority and secrets.

    Such tasks can run on the same nodes, have the same limits, and may run in one bundle.
    """
    shapes = list(map(msgspec.json.encode, map(_decode_shape, specs)))
    if not may_have_key(b"".join(specs), "secret"):
        return shapes
    # A node may lack a secret that a plain option names.
    references = (b"".join(_SECRET_REFERENCE.findall(spec)) for spec in specs)
    return [shape + names for shape, names in zip(shapes, references, strict=True)]

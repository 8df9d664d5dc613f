"""Creates the transform `schema` from its options and the fields that it already knows."""

import asyncio
from typing import Any

import msgspec

from collect_node.plugin.testing import make_context
from plugins.shared.options.decoding import decode_options
from plugins.transforms.schema import SchemaOptions, SchemaTransform


def make_transform(known: dict[str, list[str]], **options: Any) -> SchemaTransform:
    transform = SchemaTransform()
    context = make_context(decode_options(SchemaOptions, options))
    asyncio.run(transform.initialize(msgspec.structs.replace(context, known_fields=known)))
    return transform

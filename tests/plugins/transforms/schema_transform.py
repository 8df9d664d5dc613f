"""Creates the transform `schema` from its options and the fields that it already knows."""

import asyncio
from typing import Any

from collect_node.plugin.testing import make_context
from plugins.shared.options.decoding import decode_options
from plugins.transforms.schema import SchemaOptions, SchemaTransform
from tests.support.plugin_contexts import change_context


def make_transform(known: dict[str, list[str]], **options: Any) -> SchemaTransform:
    transform = SchemaTransform()
    context = make_context(decode_options(SchemaOptions, options))
    asyncio.run(transform.initialize(change_context(context, known_fields=known)))
    return transform

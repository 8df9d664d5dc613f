"""Defines when two tasks have the same template.

A *template* is all of a task except its priority and the plain options of its source. An option is *plain* unless it is
in `TEMPLATE_OPTIONS`. So `url`, `params`, `path` and `config` are plain, but `connection` and `function` are not.

A submit checks a template once; see `templates`. A steward queues the tasks of one submission by `derive_templates`.

Invariant: the members of a `JobBundle` differ only in their key and in the plain options of their source. Everything
else in their specs is equal, including the name and the priority, and their plain options name the same secrets.
"""

import re

import msgspec

from collect_node.schema.spec import TaskSpec

CROSS_CHECKED_OPTIONS = (
    "placement", "program", "connection_url", "idle_timeout", "temporary_slot", "allow_hidden_rows",
)  # fmt: skip
"""The options of a source that the checks of other sections, or the services of a node, read too."""
TEMPLATE_OPTIONS = ("plugin", "connection", "function", "digest", "code", *CROSS_CHECKED_OPTIONS)
"""The options of a source that belong to the template. The first ones say which code runs, and with which login."""

_TemplateSource = msgspec.defstruct(
    "_TemplateSource", [(name, msgspec.Raw, None) for name in TEMPLATE_OPTIONS], omit_defaults=True
)
_TemplateSpec = msgspec.defstruct(
    "_TemplateSpec",
    [(name, _TemplateSource | None if name == "source" else msgspec.Raw, None) for name in TaskSpec.__struct_fields__],
    omit_defaults=True,
)
"""A spec without the plain options of its source. The values stay text, which is cheap to decode."""

_decode_template = msgspec.json.Decoder(_TemplateSpec).decode
_SECRET_REFERENCE = re.compile(rb'\{"secret":"[^"]*"\}')


def derive_templates(specs: list[bytes]) -> list[bytes]:
    """Return a text for each canonical spec. Tasks with equal texts have the same template, priority and secrets.

    So they need the same of a node, have the same limits, and may run in one bundle.
    """
    templates = list(map(msgspec.json.encode, map(_decode_template, specs)))
    if b'"secret"' not in b"".join(specs):
        return templates
    # A node may lack a secret that a plain option names.
    references = (b"".join(_SECRET_REFERENCE.findall(spec)) for spec in specs)
    return [template + names for template, names in zip(templates, references, strict=True)]

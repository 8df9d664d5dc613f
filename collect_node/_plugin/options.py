"""Declares and checks the options of a plugin, which users write in its table of a task file."""

import functools
import importlib.util
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Annotated, Any, Literal
from urllib.parse import SplitResult, urlsplit

import msgspec

from collect_node._plugin.hosts import VALID_FORMS, InvalidHost, parse_hosts

Secret = Annotated[str, msgspec.Meta(extra={"secret": True}, extra_json_schema={"x-secret": True})]
"""The type of an option that holds a credential, as in `password: Secret`.

The task file names a secret, as in `password = { secret = "NAME" }`. The plugin gets its value as a plain string.
"""
MaybeSecret = Annotated[str, msgspec.Meta(extra={"secret": False}, extra_json_schema={"x-secret": False})]
"""Text that may be a credential: a plain string or `{secret = NAME}` in a task file."""
AnySecret = Annotated[
    Any, msgspec.Meta(extra={"secret": None}, extra_json_schema={"x-secret": None, "title": "any value"})
]
"""Any JSON value. `{secret = NAME}` in it, at any depth, is a credential."""


def about(description: str, *examples: Any, **bounds: Any) -> msgspec.Meta:
    """Describe an option for `collect plugins show` and the JSON Schema, and limit its values.

    Args:
        description: What the option does, with its unit.
        *examples: Values to show as examples.
        **bounds: Constraints of `msgspec.Meta`, such as `ge`, `le`, `min_length` or `pattern`.

    Returns:
        The annotation, for use as in `Annotated[int, about("Rows per request.", 500, ge=1)]`.

    """
    return msgspec.Meta(description=description, examples=list(examples) or None, **bounds)


Idle = Annotated[
    Annotated[float, msgspec.Meta(gt=0)] | Literal["never"],
    about("End the run after this many seconds without a new row, or `never`.", 60),
]
"""For sources that have no end, such as queues."""
ADD_OPTION = "add {name}"
"""The remedy for a missing option that has no examples."""
NEEDS_SECRET = "needs-secret"  # noqa: S105 -- a code, not a password
"""The code of an error whose remedy is to name a secret in the task file."""


class OptionProblem(msgspec.Struct, frozen=True, kw_only=True):
    """One error. `pointer`: JSON pointer below the plugin's options. `value`: what was given, "***" for a secret.

    `code`: "missing" or "unknown" for such an option, or `NEEDS_SECRET`.
    """

    pointer: str
    message: str
    value: Any = None
    allowed: Any = None
    remedy: str | None = None
    code: str = ""


class PluginUsage(msgspec.Struct, frozen=True):
    """How a task uses a plugin. `mode`: the mode of the task, or for a sink its own mode. `field`: the field of the
    task's range or cursor, if it has one. `changes`: for a sink, the source is a change stream.
    """

    mode: str = "full"
    field: str = ""
    changes: bool = False


def report_ignored(field: str, condition: str, alternative: str = "") -> OptionProblem:
    """Build the error for an option that has no effect.

    Args:
        field: The path of the option, such as "auth/user".
        condition: When it has no effect, such as "without a cursor".
        alternative: What the user can do instead of removing it.

    """
    return OptionProblem(
        pointer=f"/{field}",
        message=f"has no effect {condition}",
        remedy=f"remove it, or {alternative}" if alternative else "remove it",
    )


class PluginOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The base class of a plugin's options, which are the keys of its table in a task file.

    It is a `msgspec.Struct`, so declare each option as an attribute with a type. An option without a default is
    required. The node checks names, types and bounds when a task is submitted, and reports all errors at once. For
    further checks, define `__post_init__`, and raise `InvalidOption` there.

    Examples:
        ```python
        from typing import Annotated

        from collect_node.plugin import PluginOptions, Secret, about, check_url

        class MailOptions(PluginOptions, kw_only=True):
            url: Annotated[str, about("The mail server.", "imaps://mail.example.org")]
            password: Secret
            timeout: Annotated[float, about("Seconds to wait for an answer.", gt=0)] = 30

            def __post_init__(self):
                check_url("url", self.url, ["imaps"], "imaps://mail.example.org")
        ```

    """

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- for subclasses
        """Internal. Yield `report_ignored(...)` for each option that would have no effect.

        A submit then refuses the task. Only a submit calls it, so a task that an earlier version of the plugin accepted
        keeps running.
        """
        return iter(())


class InvalidOption(ValueError):
    """Refuses the value of one option. Raise it in the `__post_init__` of your `PluginOptions`.

    Args:
        field: The name of the option.
        message: What is wrong, worded to follow the name, such as `"is before first"`.
        allowed: The values that would be valid, as a list or as a description.
        remedy: What the user can do about it.
        key: If the option is a table, the key in it whose value is wrong.
        code: Internal. See `OptionProblem`.

    """

    def __init__(
        self,
        field: str,
        message: str,
        *,
        allowed: Any = None,
        remedy: str | None = None,
        key: str | None = None,
        code: str = "",
    ) -> None:
        super().__init__(f"{field}: {message}")
        self.field = field
        self.key = key
        self.message = message
        self.allowed = allowed
        self.remedy = remedy
        self.code = code


class MissingPackage(InvalidOption):
    """An option needs a package that this host lacks. It may be valid on another host."""


@functools.cache
def _is_installed(module: str) -> bool:
    return importlib.util.find_spec(module) is not None


def require_package(field: str, module: str, extra: str) -> None:
    """Raise `InvalidOption`, with the command that installs it, if an option needs a package that is missing.

    Args:
        field: The option.
        module: The module that must be importable.
        extra: The extra of collect-node that installs it.

    """
    if not _is_installed(module):
        raise MissingPackage(
            field,
            f"needs the package {module}, which is not installed here",
            remedy=f"run pip install '.[{extra}]' in the clone of collect-node on every host, then restart the node",
        )


def check_hosts(field: str, url: str) -> list[str]:
    """Return the normalized hosts of the URL in the option `field`. Raises `InvalidOption` if a host is not valid."""
    try:
        return parse_hosts(url)
    except InvalidHost as error:
        raise InvalidOption(field, f"must name a host, but {error}", allowed=list(VALID_FORMS)) from None


def check_url(field: str, url: str, schemes: Iterable[str], example: str) -> SplitResult:
    """Check that an option holds the URL of a server, and that the URL contains no password.

    Args:
        field: The name of the option.
        url: Its value.
        schemes: The allowed schemes, in lower case.
        example: A valid URL, for the error message.

    Returns:
        The parts of the URL, as `urllib.parse.urlsplit` gives them.

    Raises:
        InvalidOption: The URL has another scheme, has no valid host, or contains a password.

    """
    scheme, _, rest = url.partition("://")
    if scheme.lower() not in schemes or not rest.partition("/")[0]:
        raise InvalidOption(field, f"must be a URL like {example}", allowed=[f"{name}://" for name in schemes])
    check_hosts(field, url)
    try:
        parts = urlsplit(url)
    except ValueError:  # the text of the error would show a password
        raise InvalidOption(
            field, f"must be a URL like {example}", remedy="percent-encode special characters"
        ) from None
    if ":" in parts.netloc.rpartition("@")[0]:
        raise InvalidOption(
            field, "contains a password", remedy='remove it, and set password = { secret = "NAME" }', code=NEEDS_SECRET
        )
    return parts


def check_driver_url(
    url: str, schemes: Iterable[str], example: str, allowed: Collection[str], *, several_hosts: bool = False
) -> SplitResult:
    """Check a URL that is passed to a driver unchanged, as `check_url` does.

    Drivers have options that read a file, choose another host, or sign in as the machine, and new versions add more.
    So the query may have only the options in `allowed`. An entry is a name, or `name=value` to allow only that value.
    """
    parts = check_url("url", url, schemes, example)
    if re.search(r"[\x00-\x1f\x7f#]", url):  # some drivers read on after a `#`
        raise InvalidOption("url", "contains # or a control character", remedy="percent-encode it, or remove it")
    if not several_hosts and len(parse_hosts(url)) > 1:
        raise InvalidOption("url", "must name a single host", remedy=f"write it like {example}")
    lowered = {entry.lower() for entry in allowed}
    for option in filter(None, re.split("[&;]", parts.query)):
        name = option.partition("=")[0]
        if lowered.isdisjoint((name.lower(), option.lower())):
            raise InvalidOption(
                "url",
                f"has the driver option {name[:64]!r}, which is not allowed or not with this value",
                allowed=sorted(allowed),
                remedy='remove it. Give a password as password = { secret = "NAME" }, and add the certificate of your '
                "own authority to those that the system of the node trusts",
                code=NEEDS_SECRET,
            )
    return parts


_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_HEADER_VALUE = re.compile(r"[^\x00-\x08\x0a-\x1f\x7f]*")
"""RFC 9110."""


def check_headers(headers: Mapping[str, str]) -> None:
    """Raise `InvalidOption` for HTTP headers that are invalid, or that say where a request ends.

    Tasks share connections. With a wrong length, a task could put its own text in front of the next request.
    """
    for name, value in headers.items():
        if not (_HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value)):
            raise InvalidOption(
                "headers",
                "contain characters that HTTP forbids",
                allowed="names of letters, digits and -; values without line ends and control characters",
            )
        if name.lower() == "transfer-encoding" or (name.lower() == "content-length" and value != "0"):
            raise InvalidOption("headers", f"contain {name}, which is set automatically", remedy="remove it")

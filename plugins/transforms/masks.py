"""Makes values unreadable. Null and empty text stay as they are."""

import hmac
from collections.abc import Callable
from typing import Any, Literal

from collect_node.plugin.exact_json import to_text

Mask = Literal["hash", "last4", "redact"]
HIDDEN = "***"


def mask(kind: Mask, key: str) -> Callable[[Any], Any]:
    """`key`: for `hash`. Equal values then give equal hashes, but only with the same key."""
    secret = key.encode()

    def hashed(text: str) -> str:
        return hmac.digest(secret, text.encode("utf-8", "surrogatepass"), "sha256").hex()

    ways: dict[Mask, Callable[[str], str]] = {"hash": hashed, "last4": _last4, "redact": lambda _: HIDDEN}
    hide = ways[kind]
    return lambda value: value if value is None or value == "" else hide(to_text(value))


def _last4(text: str) -> str:
    """The last four characters of a short text would reveal too much."""
    return HIDDEN + text[-4:] if len(text) >= 8 else HIDDEN

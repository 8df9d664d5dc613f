"""Decides whether an option, a header, a parameter or a setting holds a credential.

`rate_credential` is the rule, and `Certainty` says what follows from its answer.
The web page has a copy of `CREDENTIAL` and `ORDINARY` in `secrets.js`; a test keeps them the same.
"""

import enum
import re

CREDENTIAL = re.compile(
    r".*(password|passwd|passphrase|secret|token|credentials?|authorization|jwt|connection[-_.]?string)"
    r"|.*(access|account|api|app|auth|bearer|client|consumer|encryption|license|master|private|refresh|secret|session"
    r"|signing|subscription)[-_.]?key"
    r"|(.*[-_.])?(auth|authentication|cookie|pass|pwd|sas|sig|signature)",
    re.IGNORECASE,
)
ORDINARY = re.compile(
    r"(.*[-_.$])?(continuation|cursor|delta|idempotency|next|(next|prev|start)?page|pagination|paging|resume|skip|sync)"
    r"[-_.]?token"
    r"|(.*[-_.])?(foreign|host|idempotency|partition|primary|public|routing|sort|unique)[-_.]?key"
    r"|.*[-_.](file|name|path|type)|.*tokenizer",
    re.IGNORECASE,
)
"""Names that resemble a credential: a position in a listing, a key of a table, or a fact about a credential."""
_SUSPICIOUS = re.compile(r"secret|passw|credential|[-_]key$|\..*(token|key$)", re.IGNORECASE)
"""The last part is for the settings of an application in PostgreSQL, whose names have a dot."""
_NAME_OF_KEY = re.compile(r"key$|token|auth(?!or)|session|app[-_]?id$|^code$", re.IGNORECASE)
"""Such a name means nothing unless its value looks like a key."""
_KEY = re.compile(r"(?=[a-z]{0,15}\d)(?=\d{0,15}[a-z])[a-z\d]{16}|(-[a-f\d]{4}){3}-[a-f\d]{12}", re.IGNORECASE)
"""Sixteen mixed letters and digits in a row, or a UUID."""
_LOGIN = re.compile(r"://[^/?#:]*:[^/]*@|^Bearer \S{8,}$")
_RANDOM_TEXT = re.compile(r"(?=.*\d)[\w+/=-]{20,}")
_MAX_NAME_LENGTH = 256
"""Characters at the end of a name that are rated. It bounds the time of the search."""


class Certainty(enum.IntEnum):
    """How sure it is that a value is a credential."""

    NONE = 0
    POSSIBLE = 1
    """The name or the value suggests it, as `project_key` and a long id do too. Hide it where that does no harm."""
    LIKELY = 2
    """Both suggest it, or the value contains a login. Warn of it."""
    CERTAIN = 3
    """The name says so. It may be refused. Do not add names: the stored hashes of connections and copies omit them."""


def rate_credential(name: str, value: str = "", *, in_request: bool = False) -> Certainty:
    """Rate a named value. `in_request`: it is a header or a parameter, where `key` is not the key of a table."""
    name = "" if ORDINARY.fullmatch(name) else name[-_MAX_NAME_LENGTH:]
    if CREDENTIAL.fullmatch(name) or (in_request and name.lower() == "key"):
        return Certainty.CERTAIN
    is_suspicious = bool(_SUSPICIOUS.search(name))
    if _LOGIN.search(value) or ((is_suspicious or _NAME_OF_KEY.search(name)) and _KEY.search(value)):
        return Certainty.LIKELY
    if is_suspicious or (in_request and _RANDOM_TEXT.fullmatch(value)):
        return Certainty.POSSIBLE
    return Certainty.NONE


def is_credential(name: str, *, in_request: bool = False) -> bool:
    """Check whether the name alone makes it certain."""
    return rate_credential(name, in_request=in_request) is Certainty.CERTAIN

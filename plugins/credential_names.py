"""Decides which names of options, headers, parameters and settings hold a credential.

`is_credential` is the rule. The two other functions only add to it, so that no caller shows what it hides.
The web page has a copy of `CREDENTIAL` and `ORDINARY` in `secrets.js`; a test keeps them the same.
"""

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


def is_credential(name: str) -> bool:
    """Check whether a value of this name usually is a credential, so that it is hidden or refused everywhere."""
    return bool(CREDENTIAL.fullmatch(name)) and not ORDINARY.fullmatch(name)


def is_http_credential(name: str) -> bool:
    """Check the name of an HTTP header or parameter. There, `key` is an API key and not the key of a table."""
    return name.lower() == "key" or is_credential(name)


def may_be_credential(name: str) -> bool:
    """Also match a name such as `stripe_key`. It matches `project_key` too, so never refuse a value for it."""
    return is_credential(name) or (bool(_SUSPICIOUS.search(name)) and not ORDINARY.fullmatch(name))

"""What /v1/login takes and answers, and where `collect login` keeps its tokens."""

from pathlib import Path
from urllib.parse import quote

import msgspec

from node.client.tokens import folder


class LoginOffer(msgspec.Struct):
    """`oidc`: whether people can sign in with OpenID Connect."""

    oidc: bool


class LoginStart(msgspec.Struct, kw_only=True):
    """Send the browser to `url`. It must come back with this `state`. Keep `verifier` secret."""

    url: str
    state: str
    verifier: str


class LoginCode(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """`code`: what the browser brought back. The other fields must match those of the first step."""

    code: str
    verifier: str
    redirect_uri: str


def login_file(url: str) -> Path:
    """The file that holds the token for the node at this URL."""
    return folder() / f"{quote(url, safe='')}.login"

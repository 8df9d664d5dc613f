"""Decides which versions of a site the main mesh serves. A site is upgraded apart from the mesh."""

from node.base.problems import build_refusal

_UNSUPPORTED_PREFIX = "3.0."
"""Such a site does not report the risk to the log of its source. A still older one fails at `SITE_PROTOCOL`."""


def require_supported_site(version: str, own_version: str) -> None:
    """Raise Refused 409 if a site with this version is too old."""
    if version.startswith(_UNSUPPORTED_PREFIX):
        raise build_refusal(
            409,
            "outdated",
            f"the main mesh no longer serves a site with collect-node {version[:40]}; install {own_version} there, and "
            "start it with the same data directory. The site keeps its buffered rows",
        )

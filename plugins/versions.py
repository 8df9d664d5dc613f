"""Orders the versions of a plugin."""

import functools

from packaging.version import InvalidVersion, Version

_OLDEST = Version("0.dev0")


@functools.lru_cache(maxsize=256)
def rank_version(text: str) -> tuple[Version, str]:
    """Return a sort key that puts newer versions last, by the rules of Python packages (PEP 440).

    A plugin class may state any text as its version. Such texts come before all valid versions, in alphabetical order.
    """
    try:
        return Version(text), text
    except InvalidVersion:
        return _OLDEST, text

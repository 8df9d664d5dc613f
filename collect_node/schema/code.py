"""Python code that an admin sends to the mesh with a task."""

import hashlib

import msgspec

from collect_node.schema.spec import Name

MAX_CODE_BYTES = 1024 * 1024
"""The size of all files of one function, in UTF-8."""
CODE_ID_PATTERN = "[0-9a-f]{64}"


class CodeBundle(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The files of one function, for the tasks of one tenant.

    `function` and `digest`: as in the task. `files`: the text of each, by a path such as `shop/prices.py`. Paths begin
    in the folder of the function's file, or in that of its top-level package.
    """

    function: str
    tenant: Name
    digest: str
    files: dict[str, str]

    def encode(self) -> bytes:
        """Return compact JSON with sorted keys, which is the same in all versions of Python."""
        return msgspec.json.encode(self, order="sorted")

    def compute_id(self) -> str:
        """Return the SHA-256 digest by which the option `code` of a task names this bundle."""
        return hashlib.sha256(self.encode()).hexdigest()


class FunctionList(msgspec.Struct, kw_only=True):
    """The Python code of a mesh.

    `allowed`: the functions in `[exec] functions` of its nodes. `stored`: the ids of the bundles that live nodes have.
    """

    allowed: list[str] = []
    accepts_code: bool = False
    stored: list[str] = []

"""Keeps the Python code that was uploaded with tasks, in the data directory: one file `code/ID.json` for each upload.

Tasks cannot open that directory, and no backup has these files. The id is a hash, against which each read is checked.
"""

import contextlib
import functools
import hashlib
import re
from pathlib import Path

import msgspec

from collect_node._plugin.functions import MissingCode
from collect_node.plugin import Permanent, Retryable
from collect_node.schema.code import CODE_ID_PATTERN, CodeBundle
from collect_node.schema.spec import PluginTable
from node.spec.functions import ACCEPT_REMEDY, CODE_OFFER, SEND_REMEDY, format_sent_offer, get_function_name
from state.storage.durable import replace_file


class CodeStore:
    """Stores the Python code that was uploaded with tasks, on one node. Each upload is a `CodeBundle`.

    Args:
        folder: The folder of the files; "" if the node accepts no code. It then also ignores what it has stored.

    """

    def __init__(self, folder: str = "") -> None:
        self._folder = folder

    def _locate_bundle(self, code_id: str) -> Path:
        if not self._folder:
            raise MissingCode(f"this node does not accept code; {ACCEPT_REMEDY}")
        if not re.fullmatch(CODE_ID_PATTERN, code_id):
            raise MissingCode(f"{code_id[:100]!r} is not the id of any code; {SEND_REMEDY}")
        return Path(self._folder, f"{code_id}.json")

    def write_bundle(self, code_id: str, bundle: CodeBundle) -> None:
        """Store uploaded code durably.

        Raises MissingCode if the node accepts no code or the id is not the code's hash, and OSError if writing fails.
        """
        file = self._locate_bundle(code_id)
        if bundle.compute_id() != code_id:
            raise MissingCode(f"the code does not have the digest {code_id}; {SEND_REMEDY}")
        file.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(file, bundle.encode())

    def read_bundle(self, code_id: str) -> CodeBundle:
        """Read the uploaded code with this id. Raises MissingCode if it is absent or damaged."""
        return _read_checked_file(self._locate_bundle(code_id))

    def read_task_code(self, table: PluginTable, tenant: str) -> bytes:
        """Return the encoded code that was sent for a plugin, or b"" if the plugin names none.

        Raises:
            Retryable: The code is missing or damaged on this node.
            Permanent: The code was sent for another function or tenant.

        """
        if not (table.get("code") and get_function_name(table)):
            return b""
        try:
            bundle = self.read_bundle(str(table["code"]))
        except MissingCode as error:
            raise Retryable(str(error), code="function") from None
        if (bundle.function, bundle.digest, bundle.tenant) != (table["function"], table.get("digest"), tenant):
            raise Permanent(f"the code was sent for another function or tenant; {SEND_REMEDY}", code="permission")
        return bundle.encode()

    def remove_bundle(self, code_id: str) -> None:
        self._locate_bundle(code_id).unlink(missing_ok=True)

    def list_ids(self) -> set[str]:
        """List the ids of all stored code, even if its file is damaged."""
        if not self._folder:
            return set()
        return {file.stem for file in Path(self._folder).glob("*.json") if re.fullmatch(CODE_ID_PATTERN, file.stem)}

    def list_offers(self) -> list[str]:
        """List the names with which this node tells the mesh which uploaded code it can run.

        There is one for each intact upload, and `CODE_OFFER` if the node accepts code at all.
        """
        offers = [CODE_OFFER] if self._folder else []
        for file in map(self._locate_bundle, self.list_ids()):
            with contextlib.suppress(OSError, MissingCode):
                offers.append(_read_offer(file, file.stat().st_mtime_ns))
        return offers


def _read_checked_file(file: Path) -> CodeBundle:
    try:
        content = file.read_bytes()
    except OSError as error:
        raise MissingCode(f"this node cannot read the code {file.stem}: {error.strerror}; {SEND_REMEDY}") from None
    if hashlib.sha256(content).hexdigest() == file.stem:
        with contextlib.suppress(msgspec.MsgspecError):
            return msgspec.json.decode(content, type=CodeBundle)
    raise MissingCode(f"the code {file.stem} is damaged on this node; {SEND_REMEDY}")


@functools.lru_cache(maxsize=16_384)
def _read_offer(file: Path, _modified_ns: int) -> str:
    bundle = _read_checked_file(file)
    return format_sent_offer(bundle.function, bundle.digest, bundle.tenant, file.stem)

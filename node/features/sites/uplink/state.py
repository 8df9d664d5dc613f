"""What a site keeps on its disk about the main mesh. The file is encrypted like a secret."""

from pathlib import Path

import msgspec

from collect_node.schema.sites import Assignment
from collect_node.schema.tasks import Task
from node.base.data_directory import CannotStart
from node.features.sites.uplink.computer import ComputerMarks
from state.storage.cipher import Cipher, Undecryptable
from state.storage.durable import replace_file

STATE_FILE = "upstream.state"


class Invitation(msgspec.Struct):
    """A token that has not been exchanged yet, and the credential that the site will have afterwards."""

    token: str
    credential: str


class LocalTask(msgspec.Struct, kw_only=True):
    """The local task of an assignment.

    - `id`: it is saved before the task is created.
    - `nonce`: part of the idempotency key of each command, so that a command is not repeated after a crash.
    - `applied`: the assignment as far as it has been carried out.
    - `paused`: the site has paused the task. A pause by the site's owner does not count.
    - `notice`: why the last command of the main mesh had no effect, or what an edit has left at the source.
    - `has_new_alert`: a plugin has raised an alert since the last report. `alert_until`: reports mention it until then.
    """

    id: str
    nonce: str
    applied: Assignment
    paused: bool = False
    notice: str = ""
    has_new_alert: bool = False
    alert_until: float = 0.0


class SiteState(msgspec.Struct, kw_only=True):
    """What a site knows about the main mesh and its assignments.

    - `name`, `authority`, `token_urls`: from the token. `urls`: what the main mesh has named since.
    - `tokens`: the hashes of the tokens that were used, which may stay on the command line.
    - `instances`: the last instance that the main mesh has accepted, and those that were started since.
    - `halted`: why the main mesh refuses this site. It collects nothing meanwhile.
    - `tasks`: by their ids in the main mesh.
    - `removed`: tasks whose replication slots may still exist, by their local ids.
    - `orphans`: the `assignments` that the main mesh no longer lists, but that are kept, each with the reason.
    - `computer`, `is_copy`, `is_restored`: see `SyncRequest`. `marks`: the marks that identify that computer.
    - `is_running`: it has not stopped yet.
    """

    name: str = ""
    authority: bytes = b""
    token_urls: list[str] = []
    urls: list[str] = []
    credential: str = ""
    invitation: Invitation | None = None
    tokens: list[bytes] = []
    instances: list[str] = []
    halted: str = ""
    digest: str = ""
    assignments: list[Assignment] = []
    tasks: dict[str, LocalTask] = {}
    removed: dict[str, Task] = {}
    orphans: dict[str, str] = {}
    computer: str = ""
    marks: ComputerMarks | None = None
    is_copy: bool = False
    is_restored: bool = False
    is_running: bool = False


def load_state(data: Path, cipher: Cipher) -> SiteState:
    """Read the state; it is empty if there is no file. Raises CannotStart."""
    try:
        return msgspec.json.decode(cipher.decrypt((data / STATE_FILE).read_bytes()), type=SiteState)
    except FileNotFoundError:
        return SiteState()
    except (Undecryptable, msgspec.DecodeError) as error:
        raise CannotStart(
            f"{data / STATE_FILE} cannot be read ({error}); check encryption.key. If the file is damaged, delete it "
            "and start the node with a new token from the main mesh"
        ) from None


def save_state(data: Path, cipher: Cipher, state: SiteState) -> None:
    """Write the state durably. Raises OSError."""
    replace_file(data / STATE_FILE, cipher.encrypt(msgspec.json.encode(state)))

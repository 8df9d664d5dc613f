"""Compares the files of a full run with those of the result that it replaces.

The saved state maps a hash of each file's name to its size, or to `NO_ROWS`. A node has it in its ledger, and
`collect copy` in the bookmark in its sink or in its state folder. Without it, no file is known to have had rows.

Opening a file costs requests, so only the files that may be empty are searched for a row: those that have shrunk, those
that were empty, and the new ones from the smallest up to the first that has a row.
"""

from collections.abc import Callable, Mapping, Sequence

from collect_node._plugin.tree import escape_name
from plugins.files.stores.inputs import InputFile, StoredFile, hash_text

NO_ROWS = 0


class LastResult:
    """The files from which the published rows were read. `sizes`: the saved state."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self._sizes = sizes

    def has_file(self, input_file: InputFile) -> bool:
        return hash_text(input_file.name) in self._sizes

    def has_rows_of(self, input_file: InputFile) -> bool:
        return self._get_size(input_file.name) != NO_ROWS

    def has_shrunk(self, file: StoredFile) -> bool:
        return file.size < self._get_size(escape_name(file.name))

    def find_empty_files(self, inputs: Sequence[InputFile], has_rows: Callable[[InputFile], bool]) -> list[InputFile]:
        """Return the files without rows, ordered by name. `has_rows` opens a file."""
        empty = []
        has_new_rows = False
        for input_file in sorted(inputs, key=lambda input_file: input_file.size):
            is_new = not self.has_file(input_file)
            has_kept_size = self.has_rows_of(input_file) and input_file.size >= self._get_size(input_file.name)
            if has_kept_size or (is_new and has_new_rows):
                continue
            if input_file.size and has_rows(input_file):
                has_new_rows |= is_new
            else:
                empty.append(input_file)
        return sorted(empty, key=lambda input_file: input_file.name)

    def _get_size(self, name: str) -> int:
        return self._sizes.get(hash_text(name), NO_ROWS)


def encode_sizes(inputs: Sequence[InputFile], empty: Sequence[InputFile]) -> dict[str, int]:
    """Return the state for the next run."""
    sizes = {hash_text(input_file.name): input_file.size for input_file in inputs}
    return sizes | {hash_text(input_file.name): NO_ROWS for input_file in empty}

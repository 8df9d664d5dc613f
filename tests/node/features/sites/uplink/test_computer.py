"""A site tells a restart, a restore and a clone apart, as far as its computer allows."""

import shutil
from pathlib import Path

from msgspec.structs import replace

from node.features.sites.uplink.computer import read_marks


def test_a_copy_in_another_container_is_another_computer(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    first = read_marks(data)
    new_container = replace(read_marks(data), host="other")
    assert new_container.is_same_computer(first)
    assert not new_container.is_copy_of(first)

    shutil.copytree(data.rename(tmp_path / "original"), data)
    restored = read_marks(data)
    assert restored.is_same_computer(first)
    assert restored.is_copy_of(first)
    assert not replace(restored, host="other").is_same_computer(first)
    assert not replace(restored, volume="/volumes/other").is_same_computer(first)

"""Compaction and the archive when the disk is damaged or cannot be read."""

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from node.problems import Refused
from tests.node.runtime.alone import LoneNode
from tests.state.storage.test_archive import make_row


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LoneNode]:
    new_node = LoneNode(tmp_path)
    new_node.start()
    yield new_node
    await new_node.driver.close()


async def test_a_damaged_row_is_refused_with_the_file_and_the_remedy(node: LoneNode) -> None:
    node.storage.batches.put(3, msgspec.structs.replace(make_row("one"), data=b"rot"))
    assert node.driver.compactor.read_archived(3, "two") is None
    with pytest.raises(Refused, match=r"archive\.sqlite is damaged at one; .*--salvage") as caught:
        node.driver.compactor.read_archived(3, "one")
    assert caught.value.problem.status == 500


async def test_compaction_goes_on_when_the_log_folder_cannot_be_read(
    node: LoneNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a flood of connections, compaction had ended for good."""

    def files() -> list[int]:
        raise OSError(24, "Too many open files")

    await node.submit("k")
    monkeypatch.setattr(node.storage.log, "get_file_sizes", files)
    compactor = node.driver.compactor
    assert list(compactor.run_round()) == []
    compactor.policy = compactor.policy._replace(quiet=0.0)
    assert list(compactor.run_round()) == [None]
    assert compactor.compactions == 1

"""A task file with `digest` and `code` sends nothing, so an edit of its function needs a warning."""

from pathlib import Path

import pytest

from node.commands.cli.tasks.code import build_bundle, warn_of_unsent_edits

CODE = "def read():\n    yield {'id': 1}\n"


@pytest.mark.parametrize(
    ("local", "warns"), [(CODE, False), (None, False), (CODE.replace("1", "2"), True), ("(", True)]
)
def test_only_other_local_code_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], local: str | None, warns: bool
) -> None:
    file = tmp_path / "rows.py"
    file.write_text(CODE)
    bundle = build_bundle("rows.py:read", "default", [tmp_path])
    source = {"plugin": "python", "function": bundle.function, "digest": bundle.digest, "code": bundle.compute_id()}
    if local is None:
        file.unlink()
    else:
        file.write_text(local)

    warn_of_unsent_edits([(str(tmp_path / "task.toml"), {"source": source})], [])
    assert ("remove `digest` and `code`" in capsys.readouterr().err) == warns

"""The sink `sqlalchemy` on MySQL, through the driver PyMySQL."""

from pathlib import Path

import pymysql
import pytest

from tests.plugins.databases import ScratchDatabase
from tests.support.source_databases import check_json_doubles


def test_doubles_in_json_arrive_exactly(
    postgresql: str, mysql8: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(pymysql.__file__).parents[1]))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    copy = ScratchDatabase(mysql8)
    copy.run("CREATE TABLE marks (id int PRIMARY KEY, scores json)")  # the sink would create a text column
    url = copy.url.replace("mysql", "mysql+pymysql", 1)
    check_json_doubles(postgresql, copy, "--set", "sink.plugin=sqlalchemy", "--set", f"sink.url={url}")

"""A submit checks paths briefly, whatever their length or pattern."""

from contextlib import nullcontext
from pathlib import Path

import msgspec
import pytest

from node.spec.check import SpecChecker
from node.spec.plugins import list_first_files
from node.spec.problems import InvalidSpec
from plugins.files.formats.jsonl import JsonlSink
from tests.node.fake_plugins import make_spec_context, registry
from tests.node.spec.checking import check_task, collect_errors


def test_a_recursive_pattern_is_left_to_the_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    known = msgspec.structs.replace(make_spec_context(), folders={"default": str(tmp_path)})
    for pattern in ("**/x", "a/**/**/x.csv", "*/*/x"):
        with monkeypatch.context() as patch:
            patch.setattr(Path, "glob", lambda *_: pytest.fail("the loop walks a tree"))
            check_task({"source": {"plugin": "files", "path": pattern}}, known)
    assert "/source/path" in collect_errors({"source": {"plugin": "files", "path": "in*.csv"}}, known)


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("[" * 60_000, "longer than 4096 bytes"),
        ("[" * 300, "part longer than 255 bytes"),
        ("*/" * 300 + "x", "32 parts with a wildcard"),
        ("**/" * 300 + "x", "32 parts with a wildcard"),
        ("p/" * 20_000, "longer than 4096 bytes"),
        ("\N{SNOWMAN}" * 86, "part longer than 255 bytes"),
    ],
)
def test_a_path_longer_than_file_systems_allow_is_refused_unread(
    tmp_path: Path, path: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pattern of 60,000 brackets took the loop of a node a minute; long paths were answered 500."""
    known = msgspec.structs.replace(make_spec_context(), folders={"default": str(tmp_path)})
    monkeypatch.setattr(Path, "glob", lambda *_: pytest.fail("it was looked for"))
    for table in ({"source": {"plugin": "files", "path": path}}, {"sink": {"plugin": "store", "path": path}}):
        (place,) = table
        assert message in collect_errors(table, known)[f"/{place}/path"].message
        pinned = {**table, "placement": {"nodes": ["berlin"]}}
        assert message in collect_errors(pinned, known)[f"/{place}/path"].message


def test_a_sink_path_at_the_length_limit_is_refused(tmp_path: Path) -> None:
    (tmp_path / "in.csv").touch()
    known = msgspec.structs.replace(make_spec_context(), folders={"default": str(tmp_path)})
    path = "/".join(["p" * 254] * 16)
    assert (
        "this node cannot write to"
        in collect_errors({"sink": {"plugin": "store", "path": path}}, known)["/sink/path"].message
    )


@pytest.mark.parametrize(
    ("source", "sink", "wrong"),
    [
        ("feed/*.jsonl", "feed", True),
        ("feed/**/*", "default:feed/out", True),
        ("*.jsonl", "all.jsonl", True),
        ("feed/*.csv", "feed", False),
        ("feed/*.jsonl", "feed/out", False),
        ("lake:feed/*.jsonl", "feed", False),
    ],
)
def test_a_task_does_not_read_its_own_result(source: str, sink: str, *, wrong: bool) -> None:
    """Each run had the rows of the one before once more."""
    known = registry()
    known.add("sink", "jsonl", JsonlSink)
    spec = {"source": {"plugin": "files", "path": source}, "sink": {"plugin": "jsonl", "path": sink}}
    with pytest.raises(InvalidSpec, match=r"^/sink/path: lies where the source reads") if wrong else nullcontext():
        SpecChecker(known, make_spec_context()).check_task_object(spec)


def test_the_matches_of_a_recursive_pattern_are_not_checked(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "x").touch()
    assert list(list_first_files(str(tmp_path), "**/x")) == list(list_first_files(str(tmp_path), "*/*")) == []
    assert list(list_first_files(str(tmp_path), "a/*")) == [tmp_path / "a" / "x"]

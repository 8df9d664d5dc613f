"""The command line of collect-node."""

from collections.abc import Callable
from pathlib import Path

import pytest

from node.commands.cli.node_flags import parse_flags, read_join_token, run_setup, strip_join_token
from node.config.config import read_example_config
from node.security.join_tokens import JoinToken
from node.security.keys import generate_cluster_key, read_cluster_key


def test_flags_become_settings() -> None:
    flags = parse_flags(["--name", "a", "--seed", "h1:1", "--seed", "h2", "--no-mdns", "--join", "T", "--http", ":0"])
    assert flags.settings == {
        "node.name": "a",
        "mesh.seeds": ["h1:1", "h2"],
        "mesh.mdns": False,
        "http.bind": ":0",
    }
    assert (flags.join, flags.config, flags.init, flags.check) == ("T", None, False, False)


@pytest.mark.parametrize(("argv", "code"), [(["--help"], 0), (["--version"], 0), (["--nam", "x"], 2)])
def test_help_version_and_unknown_flags_exit(argv: list[str], code: int, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parse_flags(argv)
    assert caught.value.code == code
    assert "collect-node" in "".join(capsys.readouterr())


def test_init_writes_once_and_check_accepts_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "node.toml"
    assert run_setup(parse_flags(["--init", "--config", str(file)]), {}) == 0
    assert file.read_text() == read_example_config()
    assert run_setup(parse_flags(["--check", "--config", str(file)]), {}) == 0
    assert run_setup(parse_flags(["--init", "--config", str(file)]), {}) == 1
    assert "was left alone" in capsys.readouterr().out


def test_check_reports_each_mistake(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "node.toml"
    file.write_text("[node]\nregion = 1\nx = 2\n")
    assert run_setup(parse_flags(["--check", "--config", str(file)]), {}) == 1
    out = capsys.readouterr().out
    assert f"{file}:2:" in out
    assert f"{file}:3:" in out
    assert "2 mistakes" in out


@pytest.fixture
def checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    """What `--check` with these flags says; it must find as many mistakes as `wrong`."""
    monkeypatch.chdir(tmp_path)

    def check(*flags: str, wrong: int) -> str:
        assert run_setup(parse_flags(["--check", "--data-dir", "data", *flags]), {}) == (1 if wrong else 0)
        out = capsys.readouterr().out
        assert out.rstrip().endswith(f": {wrong} mistake{'s' * (wrong > 1)}" if wrong else ": ok")
        return out

    return check


def test_check_reads_the_files_that_are_named(tmp_path: Path, checked: Callable[..., str]) -> None:
    (tmp_path / "empty").touch()
    assert "holds no cluster key" in checked("--key-file", "empty", wrong=1)
    assert "holds no token" in checked("--http-token-file", "empty", wrong=1)
    assert "copy it again" in checked("--join", "cm1-x", wrong=1)
    mesh_key, other = generate_cluster_key(), generate_cluster_key()
    (tmp_path / "key").write_text(mesh_key.to_text())
    token = JoinToken(("127.0.0.1:1",), other).to_text()
    out = checked("--key-file", "key", "--join", token, "--http-token-file", "empty", wrong=2)
    assert f"--join is for mesh {other.mesh_id}, but mesh.key_file is for mesh {mesh_key.mesh_id}" in out
    checked("--key-file", "key", wrong=0)
    assert not (tmp_path / "data").exists()


def test_check_looks_at_the_data_directory(tmp_path: Path, checked: Callable[..., str]) -> None:
    (tmp_path / "data").touch()
    assert "node.data_dir" in (out := checked(wrong=1))
    assert "it is not a folder; choose another with --data-dir" in out
    assert f"{tmp_path / 'data'} is not a folder" in checked("--data-dir", "data/deeper", wrong=1)
    (tmp_path / "data").unlink()
    (tmp_path / "data").symlink_to("nowhere")
    assert "it is not a folder" in checked(wrong=1)
    (tmp_path / "data").unlink()
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "format").write_text("format = 99\nversion = 9.0\n")
    assert "last used by collect-node 9.0" in checked(wrong=1)


def test_the_command_line_of_a_node_holds_no_token() -> None:
    """Each user of the host can read it for as long as the node runs."""
    command = ["python", "-m", "node", "--name", "a"]
    assert strip_join_token([*command, "--join", "cm1-x"]) == command
    assert strip_join_token([*command[:3], "--join=cm1-x", "--name", "a"]) == command


def test_a_token_comes_from_a_flag_a_file_or_the_environment(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("cm1-file\n")
    environ = {"COLLECT_JOIN": "cm1-environ"}
    assert read_join_token(parse_flags([]), {}) is None
    assert read_join_token(parse_flags([]), environ) == "cm1-environ"
    assert read_join_token(parse_flags(["--join-file", str(tmp_path / "token")]), environ) == "cm1-file"
    assert read_join_token(parse_flags(["--join", "cm1-flag"]), environ) == "cm1-flag"


def test_a_new_key_is_private_and_replaces_none(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "cluster.key"
    assert run_setup(parse_flags(["--new-key", str(file)]), {}) == 0
    assert file.stat().st_mode & 0o777 == 0o600
    key = read_cluster_key(file)
    assert run_setup(parse_flags(["--new-key", str(file)]), {}) == 1
    assert read_cluster_key(file) == key
    assert f"--key-file {file}" in capsys.readouterr().out

"""Secrets: where their values come from, who may read them, and that they never appear in texts."""

import json
from base64 import b64encode, urlsafe_b64encode
from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest

from collect_node.plugin import Permanent, Retryable
from node.core.protocol.jobs import NO_STEP, JobStep
from node.execution.host.secrets import Secrets, mask_record, mask_secrets
from node.execution.jobs.failures import MAX_MESSAGE_LENGTH, classify_error
from plugins.shared.options.decoding import MASK


def test_values_come_from_the_environment_first_then_from_a_private_file(tmp_path: Path) -> None:
    for name in ("ONE", "TWO"):
        (tmp_path / name).write_text(f"file-{name}\n")
        (tmp_path / name).chmod(0o600)
    secrets = Secrets(tmp_path, {"COLLECT_SECRET_ONE": "env-one", "PATH": "x"})
    assert (secrets.get("ONE"), secrets.get("TWO")) == ("env-one", "file-TWO")
    assert secrets.list_names() == {"ONE", "TWO"}
    assert Secrets(tmp_path / "absent", {}).list_names() == frozenset()


def test_names_that_differ_in_case_do_not_share_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A link that the folder does not list behaves like the other spelling on a file system that ignores case."""
    secrets = Secrets(tmp_path, {})
    secrets.put("key", "first", None)
    (tmp_path / "KEY").symlink_to("key")
    with monkeypatch.context() as patch:
        patch.setattr("os.listdir", lambda _: ["key"])
        with pytest.raises(FileExistsError, match="cannot tell 'KEY' from the existing 'key'"):
            secrets.put("KEY", "second", None)
        assert (secrets.read_value("KEY"), secrets.delete("KEY"), secrets.get("key")) == (None, False, "first")
    secrets.put("Key", "third", None)
    assert (secrets.get("key"), secrets.get("Key")) == ("first", "third")


def test_a_file_that_others_may_read_is_not_used(tmp_path: Path) -> None:
    (tmp_path / "KEY").write_text("canary")
    (tmp_path / "KEY").chmod(0o640)
    with pytest.raises(Retryable, match="chmod 600") as caught:
        Secrets(tmp_path, {}).get("KEY")
    assert "canary" not in str(caught.value)


@pytest.mark.parametrize("name", ["../etc/passwd", "", ".hidden", "a/b", "a b", "x" * 65])
def test_names_cannot_be_paths(tmp_path: Path, name: str) -> None:
    with pytest.raises(Permanent, match="not a valid name"):
        Secrets(tmp_path, {}).get(name)


@pytest.mark.parametrize("name", ["A.hosts", "A.Hosts", "A__HOSTS"])
def test_a_list_of_hosts_is_no_secret(tmp_path: Path, name: str) -> None:
    (tmp_path / "A.hosts").write_text("api.example.com\n*.example.org\n")
    secrets = Secrets(tmp_path, {"COLLECT_SECRET_A__HOSTS": "api.example.com, *.example.org"})
    assert secrets.list_names() == frozenset()
    with pytest.raises(Permanent, match="not a valid name"):
        secrets.get(name)


def test_hosts_come_from_the_environment_first_then_from_a_file(tmp_path: Path) -> None:
    for name in ("ONE", "TWO"):
        (tmp_path / f"{name}.hosts").write_text("api.example.com\n*.example.org\n")
    (tmp_path / "BAD.hosts").write_bytes(b"\xff")
    secrets = Secrets(tmp_path, {"COLLECT_SECRET_ONE__HOSTS": "a.example.com,b.example.com"})
    assert secrets.read_hosts("ONE") == ("a.example.com", "b.example.com")
    assert secrets.read_hosts("TWO") == ("api.example.com", "*.example.org")
    assert secrets.read_hosts("THREE") is None
    assert secrets.read_hosts("BAD") == (), "a list that cannot be read allows nothing"


def test_a_missing_value_says_where_to_put_it(tmp_path: Path) -> None:
    with pytest.raises(Retryable, match=r"COLLECT_SECRET_KEY.*secrets/KEY.*0600"):
        Secrets(tmp_path, {}).get("KEY")


def test_scrubbing_takes_the_longest_first_and_goes_into_records() -> None:
    secrets = {"abc", "abcdef"}
    assert mask_secrets("abcdef abc", secrets) == "*** ***"
    record = {"abc": ["x abcdef", 5, None, {"k": "abc"}]}
    assert mask_record(record, secrets) == {"***": ["x ***", 5, None, {"k": "***"}]}


VALUE = "S3cr/et Canary+7"


@pytest.mark.parametrize(
    "message",
    [
        VALUE,
        VALUE.lower(),
        VALUE.upper(),
        quote(VALUE),
        quote(VALUE, safe=""),
        quote_plus(VALUE),
        json.dumps({"k": VALUE}),
        repr(VALUE),
        *(b64encode(f"{user}:{VALUE}".encode()).decode() for user in ("", "u", "us", "use")),
        *(b64encode(f"{'u' * before}{VALUE}:{VALUE}".encode()).decode() for before in range(3)),
        urlsafe_b64encode(f"user:{VALUE}".encode()).decode(),
    ],
)
def test_a_secret_is_masked_in_every_common_encoding(message: str) -> None:
    """A server that repeats the request headers in its answer revealed the credentials in the error message."""
    scrubbed = mask_secrets(f"401: you sent {message}; go away", {VALUE, "other"})
    assert MASK in scrubbed
    for piece in ("s3cr", "canary", "UzNjci", "M2NyL2V0", "NjcmV0", b64encode(VALUE.encode()).decode()[4:16]):
        assert piece.lower() not in scrubbed.lower().replace(MASK, ""), scrubbed
    assert scrubbed.startswith("401: you sent ")
    assert scrubbed.endswith("; go away")


def test_a_secret_is_masked_in_json_that_escapes_only_its_quotes() -> None:
    value = 'Größe"17'
    assert mask_secrets(json.dumps([value], ensure_ascii=False), {value}) == f'["{MASK}"]'


def test_a_truncated_secret_is_masked() -> None:
    for length in range(4, len(VALUE)):
        assert mask_secrets(f"bad key {VALUE[:length]}", {VALUE}) == f"bad key {MASK}"
    assert mask_secrets("bad key S3", {VALUE}) == "bad key S3"
    assert mask_secrets("", {VALUE}) == ""


def test_short_secrets_are_masked_only_as_whole_words() -> None:
    assert mask_secrets("a A ab me:a@host", {"a"}) == "*** A ab me:***@host"
    assert mask_secrets("xabcdx", {"abcd"}) == "x***x"


def test_a_failure_is_short_and_clean_and_names_the_step() -> None:
    described = classify_error(OSError(28, "No space left on device", "/data/abc"), JobStep("sink", "jsonl"), {"abc"})
    assert (described.code, described.retryable) == ("disk-full", True)
    assert described.message.startswith("sink jsonl: ")
    assert "abc" not in described.message
    assert len(classify_error(ValueError("x" * 10_000), NO_STEP, ()).message) == MAX_MESSAGE_LENGTH


def test_a_folder_that_cannot_be_read_holds_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ended what tells the others of this node, and each submit was a failure of the node."""

    def refuse(_: Path) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "iterdir", refuse)
    assert Secrets(tmp_path, {"COLLECT_SECRET_A": "x"}).list_names() == {"A"}

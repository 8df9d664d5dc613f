"""The caller's passwords and defaults are found where the systems' own clients find them."""

import base64
import getpass
import os
from pathlib import Path

import pytest

from collect_node.schema.connections import ConnectionSpec, TlsFiles
from node.commands.logins.passwords import complete_connection, prompt_password
from node.commands.terminal.failures import UsageError


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [*os.environ]:
        if name.startswith(("PG", "MYSQL", "AWS", "NETRC", "REDIS", "MONGODB", "RABBITMQ")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def write_private(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o600)


def complete(url: str) -> ConnectionSpec:
    return complete_connection(ConnectionSpec(url=url))


@pytest.mark.parametrize(
    ("given", "url", "password"),
    [
        ("postgres://me:p%2Fw@db/shop?sslmode=require", "postgres://me@db/shop?sslmode=require", "p/w"),
        ("postgresql://me:p@w:x@[::1]:5/shop", "postgresql://me@[::1]:5/shop", "p@w:x"),
        ("postgresql://me:pw@db/shop?password=other", "postgresql://me@db/shop", "pw"),
        ("postgresql://db?user=a%40b&password=x+y&port=6", "postgresql://a%40b@db:6/a%40b", "x+y"),
        ("postgresql://db/shop", "postgresql://USER@db/shop", None),
        ("postgresql:///shop?host=/s", "postgresql://USER@localhost/shop?socket=/s/.s.PGSQL.5432", None),
        ("postgresql://me@%2FS:7/shop", "postgresql://me@localhost:7/shop?socket=/S/.s.PGSQL.7", None),
        ("postgresql://me:pw@a,[::1]:2/shop?port=6", "postgresql://me@a:6,[::1]:2/shop", "pw"),
        ("postgresql://me@/shop?host=a,b&port=1,2", "postgresql://me@a:1,b:2/shop", None),
        ("mysql://me@/shop?unix_socket=/s", "mysql://me@localhost/shop?socket=/s", None),
        ("mongodb://me:pw@a:1,b:2/shop?w=1", "mongodb://me@a:1,b:2/shop?w=1", "pw"),
        ("redis://:pw@cache/0", "redis://cache/0", "pw"),
        ("https://example.org/a@b?c=%20+", "https://example.org/a@b?c=%20+", None),
        ("jdbc:mysql://me@db/shop", "mysql://me@db/shop", None),
        (
            "jdbc:mysql://db:3306/shop?useUnicode=true&serverTimezone=GMT%2B8&useSSL=false&user=me&password=p@w",
            "mysql://me@db:3306/shop?sslmode=disable",
            "p@w",
        ),
        ("jdbc:mysql://me@db/x?verifyServerCertificate=true&new=1", "mysql://me@db/x?sslmode=verify-ca&new=1", None),
        ("jdbc:sqlite:a.db", "sqlite:a.db", None),
        ("postgresql+psycopg2://me:pw@db/shop", "postgresql://me@db/shop", "pw"),
        ("sqlite:a.db", "sqlite:a.db", None),
        ("data/a.csv", "data/a.csv", None),
    ],
)
def test_the_url_is_completed_and_loses_its_password(given: str, url: str, password: str | None) -> None:
    spec = complete(given)
    assert (spec.url, spec.password) == (url.replace("USER", getpass.getuser()), password)
    assert complete_connection(spec) == spec


@pytest.mark.parametrize("rest", ["me:hunter/2@db/x", "me:hunter?2@db/x", "me:hunter#2@db/x", "me:hunter", "db:99999"])
def test_a_malformed_url_is_refused_without_showing_the_password(rest: str) -> None:
    with pytest.raises(UsageError) as caught:
        complete(f"postgresql://{rest}")
    assert "hunter" not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("jdbc:sqlserver://db;password=hunter2", "scheme://user@host:port/database"),
        ("jdbc:oracle:thin:me/hunter2@db:1521:shop", "scheme://user@host:port/database"),
        ("jdbc:postgresql://db/shop?currentSchema=sales&password=hunter2", "the option `schema`"),
    ],
)
def test_a_jdbc_url_that_cannot_be_converted_is_refused_with_our_form(url: str, remedy: str) -> None:
    with pytest.raises(UsageError, match=remedy) as caught:
        complete(url)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("address", ["postgresql:/me@db/x", "mysql//db/x", "me:pw@db/x", "db:5432/x", "s3:/b/x"])
def test_a_mistyped_url_is_not_taken_for_a_path(address: str) -> None:
    with pytest.raises(UsageError, match="a URL has the form"):
        complete(address)
    assert complete(f"./{address}").url == f"./{address}"


def test_pgpass_follows_the_rules_of_libpq(
    home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = [
        "#db:*:*:*:comment",
        r"\*:*:*:*:star",
        r"db:5432:a\:b:me:x\:y\\z:rest",
        "localhost:*:*:*:local",
        "*:*:*:me: any ",
    ]
    write_private(home / ".pgpass", "\r\n".join(lines))
    assert complete("postgresql://me@db/a:b").password == r"x:y\z"
    assert complete("postgresql://me@db:1/a:b").password == " any "
    assert complete("postgresql:///shop").password == "local"
    assert complete("postgresql://you@db/shop").password is None
    (home / ".pgpass").chmod(0o640)
    assert complete("postgresql://me@db/shop").password is None
    assert "chmod 600" in capsys.readouterr().err
    monkeypatch.setenv("PGPASSWORD", "variable")
    assert complete("postgresql://me@db/shop").password == "variable"
    assert complete("mysql://me@db/shop").password is None


def test_the_tls_files_of_libpq_are_read(home: Path) -> None:
    for name in ("root.crt", "postgresql.crt", "postgresql.key", "other"):
        write_private(home / ".postgresql" / name, name)
    spec = complete("postgresql://me@db/shop?sslmode=verify-full&sslrootcert=~/.postgresql/other")
    assert spec.url == "postgresql://me@db/shop?sslmode=verify-full"
    assert spec.tls == TlsFiles(ca="other", cert="postgresql.crt", key="postgresql.key")
    assert complete("postgresql://me@db/shop?sslmode=disable").tls is None
    with pytest.raises(UsageError, match="cannot read the CA certificate /missing"):
        complete("mysql://me@db/shop?ssl-ca=/missing")


def test_my_cnf_gives_the_user_and_the_password(home: Path) -> None:
    write_private(home / ".my.cnf", '!includedir /x\n[client]\nuser=me # I\n  password = "a#b\\\\c%" # it\ncompress\n')
    spec = complete("mysql://db/shop")
    assert (spec.url, spec.password) == ("mysql://me@db/shop", "a#b\\c%")
    assert complete("mysql://you@db/shop").password is None


def test_netrc_serves_only_the_hosts_that_it_names(home: Path) -> None:
    write_private(home / ".netrc", "machine a.example login me password pw\ndefault login all password everywhere\n")
    header = {"headers": {"Authorization": "Basic " + base64.b64encode(b"me:pw").decode()}}
    assert complete("https://a.example:8443/x").options == header
    assert complete("https://me:pw@b.example/x") == ConnectionSpec(url="https://b.example/x", options=header)
    assert complete("https://b.example/x").options == {}
    assert complete("mongodb://a.example/x") == ConnectionSpec(url="mongodb://me@a.example/x", password="pw")


def test_an_aws_key_comes_from_one_place(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_private(home / ".aws/credentials", "[p]\naws_access_key_id=A\naws_secret_access_key=B\naws_session_token=C\n")
    write_private(home / ".aws/config", "[profile p]\nregion = eu-west-1\n")
    monkeypatch.setenv("AWS_PROFILE", "typo")
    with pytest.raises(UsageError, match="'typo'"):
        complete("s3://bucket/x")
    monkeypatch.setenv("AWS_PROFILE", "p")
    saved = {"region": "eu-west-1", "access_key": "A", "secret_key": "B", "session_token": "C"}
    assert complete("s3://bucket/x").options == {"s3": saved}
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "D")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "E")
    assert complete("s3://bucket/x").options == {"s3": {"region": "eu-west-1", "access_key": "D", "secret_key": "E"}}


def test_a_profile_with_a_role_is_left_to_botocore(home: Path) -> None:
    write_private(home / ".aws/credentials", "[default]\naws_access_key_id=A\naws_secret_access_key=B\n")
    spec = ConnectionSpec(url="s3://bucket/x", credentials="lake")
    assert complete_connection(spec).options == {"s3": {}}
    write_private(home / ".aws/config", "[default]\nrole_arn = arn:aws:iam::1:role/r\nsource_profile = default\n")
    assert complete("s3://bucket/x").options == {"s3": {}}


def test_there_is_no_prompt_without_a_terminal() -> None:
    assert prompt_password(complete("postgresql://me@db/shop")) is None

"""Which hosts a plugin connects to, and whether a secret may go there."""

import contextlib
from functools import partial
from typing import Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pymongo.errors import InvalidURI
from pymongo.uri_parser import parse_uri
from redis.asyncio.connection import parse_url
from yarl import URL

from collect_node._plugin.hosts import InvalidHost, parse_hosts
from collect_node._plugin.options import InvalidOption
from collect_node.plugin import Plugin
from plugins.files.formats.jsonl import JsonlSource
from plugins.http.sink import WebhookSink
from plugins.http.source import HttpSource
from plugins.mongodb.connection import MongoOptions
from plugins.rabbitmq.connection import RabbitOptions
from plugins.redis.connection import RedisOptions
from plugins.shared.options.decoding import OptionErrors, check_recipients, decode_options, list_recipients

AUTH = {"type": "oauth2", "token_url": "https://login.example.org/t", "client_secret": {"secret": "S"}}


@pytest.mark.parametrize(
    ("address", "hosts"),
    [
        ("https://API.example.com./v1?u=https://other.example.com", ["api.example.com"]),
        ("https://api.example.com@evil.example.net/", ["evil.example.net"]),
        ("https://evil.example.net#@api.example.com", ["evil.example.net"]),
        ("https://straße.example/", ["xn--strae-oqa.example"]),
        ("postgresql://ann@server@my_db/", ["my_db"]),
        ("mongodb://reader:pw@a.example.com:27017,b.example.com/shop", ["a.example.com", "b.example.com"]),
        ("db.example.com:5432", ["db.example.com"]),
        ("http://[::1]:80/", ["::1"]),
        ("https://bücher.example/", ["xn--bcher-kva.example"]),
    ],
)
def test_the_hosts_of_an_address_are_parsed(address: str, hosts: list[str]) -> None:
    assert parse_hosts(address) == hosts


@pytest.mark.parametrize(
    ("plugin", "options", "hosts"),
    [
        (
            HttpSource,
            {"url": "https://a.example.org/x", "auth": AUTH},
            ["a.example.org", "login.example.org"],
        ),
        (
            HttpSource,
            {"url": "{parent.link}", "parent": {"url": "https://b.example.org/"}},
            ["b.example.org"],
        ),
        (
            WebhookSink,
            {"url": "https://a.example.org/x", "auth": AUTH},
            ["a.example.org", "login.example.org"],
        ),
    ],
)
def test_the_hosts_of_a_plugin_are_found_in_its_options(
    plugin: type[Any], options: dict[str, Any], hosts: list[str]
) -> None:
    assert (
        sorted(parse_hosts(url)[0] for url in list_recipients(plugin, decode_options(plugin.Options, options))) == hosts
    )


def test_a_plugin_may_name_its_hosts_itself() -> None:
    class Options(msgspec.Struct):
        bucket: str

    class Store(Plugin):
        @staticmethod
        def list_hosts(options: Options) -> list[str]:
            return [f"https://{options.bucket}.store.example.org"]

    assert list_recipients(Store, Options("a")) == ["https://a.store.example.org"]


@pytest.mark.parametrize(
    ("allowed", "host", "fits"),
    [
        ("api.example.com", "api.example.com", True),
        ("API.Example.com", "api.example.com", True),
        ("api.example.com", "x.api.example.com", False),
        ("*.example.org", "a.b.example.org", True),
        ("*.example.org", "example.org", False),
        ("*.example.org", "evilexample.org", False),
        ("bücher.example", "xn--bcher-kva.example", True),
        ("::1", "[0::1]", True),
    ],
)
def test_a_host_is_matched_against_the_allowed_pattern(allowed: str, host: str, *, fits: bool) -> None:
    assert (check_recipients("API", [allowed], [host]) is None) == fits


def test_all_hosts_must_fit_and_there_must_be_one() -> None:
    assert "not to b" in str(check_recipients("API", ["a"], ["a", "b"]))
    assert "names no host" in str(check_recipients("API", ["a"], []))
    assert "to no host" in str(check_recipients("API", [], ["a"]))


@pytest.mark.parametrize(
    "url",
    [
        "mongodb://db/shop?tls=true;tlsCertificateKey%46ile=/etc/collect-node/node.key",
        "mongodb://db/shop?authMechanism=MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:k8s",
        "mongodb://db/shop?authMechanism=MONGODB-AWS",
        "mongodb://db,%2Ftmp%2Fmongodb-27017.sock/shop",
        "rediss://cache/0?ssl_keyfile=/etc/collect-node/node.key",
        "redis://:6379/0?host=169.254.169.254",
        "mongodb://db/shop?tls=true&TLSCAFILE=/etc/shadow",
        "mongodb://db/shop?tlsCRLFile=/etc/shadow",
        "mongodb://db/shop#?tlsCAFile=/etc/shadow",
        "mongodb://db/shop?authMechanism=MONGODB-X509",
        "mongodb+srv://db.example.com/shop?srvAllowedHostsSuffix=.example.net",
        "rediss://cache/0?ssl_ca_certs=/etc/shadow",
        "rediss://cache/0?ssl_ca_path=/etc",
        "redis://cache/0?port=22",
        "amqps://mq/?cafile=/etc/shadow",
        "amqps://mq/?capath=/etc",
        "amqps://mq/?auth=external",
        "amqps://mq/?certfile=/etc/collect-node/node.pem",
    ],
)
def test_a_url_gives_no_driver_the_keys_or_sockets_of_the_machine(url: str) -> None:
    kinds: dict[str, Any] = {
        "mong": partial(MongoOptions, collection="c"),
        "redi": RedisOptions,
        "amqp": RabbitOptions,
    }
    with pytest.raises(InvalidOption, match=r"which is not allowed|must name a host|contains #"):
        kinds[url[:4]](url=url)


def test_the_usual_driver_options_are_allowed() -> None:
    atlas = "mongodb+srv://ann@c.example.com/shop?retryWrites=true&w=majority&appName=a&authMechanism=SCRAM-SHA-256"
    assert MongoOptions(url=atlas, collection="c").url == atlas
    RedisOptions(url="rediss://cache/0?ssl_cert_reqs=none&protocol=3")
    RabbitOptions(url="amqp://mq/%2F?heartbeat=30")


INVALID = [
    "evil.test\0.example.com",
    "evil.test\t.example.com",
    "evil.test .example.com",
    "evil.test%00.example.com",
    "evil.test%2f.example.com",
    "evil.test\\.example.com",
    "evil.test\\@a.example.com",
    "evil.test\uff0f.example.com",
    "evil.test:1.example.com",
    "[::1%.example.com]",
    "[evil.test].example.com",
    "a..example.com",
    ".example.com",
    "a.example.com:99999",
    "2130706433",
    "0x7f.1",
    "010.0.0.1",
]


@pytest.mark.parametrize("host", INVALID)
def test_an_invalid_host_matches_no_binding_and_is_refused_by_each_plugin(host: str) -> None:
    assert "is not a valid host" in str(check_recipients("S", ["*.example.com", host], [f"redis://{host}/0"]))
    url = f"https://{host}/a"
    for kind, options in (
        (RedisOptions, {"url": f"redis://{host}/0"}),
        (RabbitOptions, {"url": f"amqp://{host}/"}),
        (MongoOptions, {"url": f"mongodb://a.example.com,{host}/shop", "collection": "c"}),
        (HttpSource.Options, {"url": url}),
        (HttpSource.Options, {"url": "{parent.link}", "parent": {"url": url}}),
        (WebhookSink.Options, {"url": "https://a.example.com/", "auth": {**AUTH, "token_url": url}}),
        (JsonlSource.Options, {"path": url}),
        (JsonlSource.Options, {"path": "s3://bucket/a", "s3": {"endpoint": url}}),
    ):
        with pytest.raises(OptionErrors, match=r"host|URL"):
            decode_options(kind, options)


@pytest.mark.parametrize("options", [{"path": "s3://../a"}, {"path": "s3://b/a", "s3": {"region": "x.evil.test/"}}])
def test_bucket_and_region_cannot_change_the_url_of_the_store(options: dict[str, Any]) -> None:
    with pytest.raises(OptionErrors, match=r"names no bucket|name of a region"):
        decode_options(JsonlSource.Options, options)


@pytest.mark.costly
@given(st.lists(st.sampled_from([*"ab1.:@,/\\#?%[]\0\t ßü\u3002\uff0f", "%2e", "%40", "::1", ".test"]), max_size=7))
@example(["\uff0f", "@"])
def test_each_driver_reads_an_accepted_url_as_the_check_does(parts: list[str]) -> None:
    def looked_up(host: Any) -> str:
        return str(host.encode("idna").decode().removesuffix("."))

    text = f"a{''.join(parts)}b/0"
    with contextlib.suppress(InvalidOption):
        url = RedisOptions(url=f"redis://{text}").url
        assert parse_hosts(url) == [looked_up(parse_url(url)["host"])] == [looked_up(URL(url).raw_host)]
    with contextlib.suppress(InvalidOption, ValueError, InvalidURI):  # the driver refuses some more
        url = MongoOptions(url=f"mongodb://{text}", collection="c").url
        assert parse_hosts(url) == [looked_up(host) for host, _ in parse_uri(url, validate=False)["nodelist"]]
    with contextlib.suppress(InvalidHost):
        assert parse_hosts(f"http://{text}") == [looked_up(URL(f"http://{text}").raw_host)]


@pytest.mark.parametrize(
    "name", ["Host", "hOsT", "X-Forwarded-Host", "X-HTTP-Host-Override", "X_Original_Host", "Forwarded"]
)
def test_a_header_cannot_address_a_bound_secret_to_another_site(name: str) -> None:
    def refuse(plugin: Any, **options: Any) -> str | None:
        return check_recipients(
            "S", ["*.example.org"], list_recipients(plugin, decode_options(plugin.Options, options))
        )

    url, foreign = "https://a.example.org/", {name: "other.example.net"}
    assert refuse(HttpSource, url=url, headers={name: "b.example.org:443"}) is None
    assert refuse(HttpSource, url=url, headers=foreign)
    assert refuse(HttpSource, url=url, headers={name: "{now:x.test:80 }.example.org"})
    assert refuse(HttpSource, url=url, parent=[{"url": url, "headers": foreign}])
    assert refuse(WebhookSink, url=url, auth={**AUTH, "headers": foreign})
    assert refuse(JsonlSource, path=url, headers=foreign)


@pytest.mark.parametrize("headers", [{"Transfer-Encoding": "chunked"}, {"content-length": "5"}, {"Host ": "a"}])
def test_a_header_cannot_smuggle_a_request(headers: dict[str, str]) -> None:
    url = "https://a.example.org/"
    for kind, options in (
        (JsonlSource.Options, {"path": url, "headers": headers}),
        (HttpSource.Options, {"url": url, "auth": {**AUTH, "headers": headers}}),
    ):
        with pytest.raises(OptionErrors, match="headers"):
            decode_options(kind, options)

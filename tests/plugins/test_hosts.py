"""Which hosts a plugin connects to, and whether a secret may go there."""

from functools import partial
from typing import Any

import msgspec
import pytest

from plugins.hosts import hosts_in, hosts_of, refusal
from plugins.http.sink import WebhookSink
from plugins.http.source import HttpCollector
from plugins.mongodb.connection import MongoOptions
from plugins.options import InvalidOption, decode
from plugins.rabbitmq.connection import RabbitOptions
from plugins.redis.connection import RedisOptions

AUTH = {"type": "oauth2", "token_url": "https://login.example.org/t", "client_secret": {"secret": "S"}}


@pytest.mark.parametrize(
    ("address", "hosts"),
    [
        ("https://API.example.com./v1?u=https://other.example.com", ["api.example.com"]),
        ("https://api.example.com@evil.example.net/", ["evil.example.net"]),
        ("https://evil.example.net#@api.example.com", ["evil.example.net"]),
        ("https://evil.example.net\t.api.example.com/", ["evil.example.net.api.example.com"]),
        ("mongodb://reader:pw@a.example.com:27017,b.example.com/shop", ["a.example.com", "b.example.com"]),
        ("db.example.com:5432", ["db.example.com"]),
        ("http://[::1]:80/", ["::1"]),
        ("https://bücher.example/", ["xn--bcher-kva.example"]),
    ],
)
def test_the_hosts_in_an_address(address: str, hosts: list[str]) -> None:
    assert hosts_in(address) == hosts


@pytest.mark.parametrize(
    ("plugin", "options", "hosts"),
    [
        (
            HttpCollector,
            {"url": "https://a.example.org/x", "auth": AUTH},
            ["a.example.org", "login.example.org"],
        ),
        (
            HttpCollector,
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
def test_the_hosts_of_a_plugin(plugin: type[Any], options: dict[str, Any], hosts: list[str]) -> None:
    assert sorted(hosts_of(plugin, decode(plugin.Options, options))) == hosts


def test_a_plugin_may_name_its_hosts_itself() -> None:
    class Options(msgspec.Struct):
        bucket: str

    class Store:
        @staticmethod
        def hosts(options: Options) -> list[str]:
            return [f"https://{options.bucket}.store.example.org"]

    assert hosts_of(Store, Options("a")) == ["a.store.example.org"]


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
        ("::1", "::1", True),
    ],
)
def test_which_host_fits(allowed: str, host: str, *, fits: bool) -> None:
    assert (refusal("API", [allowed], [host]) is None) == fits


def test_all_hosts_must_fit_and_there_must_be_one() -> None:
    assert "not to b" in str(refusal("API", ["a"], ["a", "b"]))
    assert "names no host" in str(refusal("API", ["a"], []))
    assert "to no host" in str(refusal("API", [], ["a"]))


@pytest.mark.parametrize(
    "url",
    [
        "mongodb://db/shop?tls=true;tlsCertificateKey%46ile=/etc/collect-node/node.key",
        "mongodb://db/shop?authMechanism=MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:k8s",
        "mongodb://db/shop?authMechanism=MONGODB-AWS",
        "mongodb://db,%2Ftmp%2Fmongodb-27017.sock/shop",
        "rediss://cache/0?ssl_keyfile=/etc/collect-node/node.key",
        "redis://:6379/0?host=169.254.169.254",
        "amqps://mq/?certfile=/etc/collect-node/node.pem",
    ],
)
def test_a_url_gives_no_driver_the_keys_or_sockets_of_the_machine(url: str) -> None:
    kinds: dict[str, Any] = {
        "mong": partial(MongoOptions, collection="c"),
        "redi": RedisOptions,
        "amqp": RabbitOptions,
    }
    with pytest.raises(InvalidOption, match=r"only way to sign in|must name a host"):
        kinds[url[:4]](url=url)

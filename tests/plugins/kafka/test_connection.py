"""Logins, TLS and the network rules, on Apache's broker."""

import socket
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.options import InvalidOption
from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.testing import make_context
from collect_node.schema.connections import TlsFiles
from plugins.kafka.connection import KafkaConnection
from plugins.kafka.options import KafkaOptions
from plugins.shared.network.net import NetworkRules, Route
from plugins.shared.network.policy import CALLER_POLICY, NODE_POLICY, ProcessPolicy
from tests.plugins.kafka.topics import ScratchTopic
from tests.support.plugin_contexts import change_context
from tests.support.ports import reserve_ports
from tests.support.servers import KAFKA_LISTENERS


@pytest.fixture(scope="module")
def topic(kafka: str) -> ScratchTopic:
    topic = ScratchTopic(kafka, 2)
    topic.send([{"id": 1}, {"id": 2}, {"id": 3}])
    return topic


def find_port(topic: ScratchTopic, listener: str) -> int:
    return int(topic.config["bootstrap.servers"].rpartition(":")[2]) + KAFKA_LISTENERS[listener]


async def read_ends(
    url: str, password: str | None = None, *, ca: str = "", policy: ProcessPolicy = NODE_POLICY, **context: Any
) -> list[int]:
    rules = NetworkRules(allow=["127.0.0.1/32", "::1"], policy=policy)
    rules.route = Route(tls=TlsFiles(ca=ca) if ca else None)
    options = KafkaOptions(url=url, password=password)
    connection = KafkaConnection(change_context(make_context(options), network=rules, **context))
    try:
        topic = await connection.describe_topic(options.topic)
        return await connection.list_offsets(topic.name, range(topic.partitions), "committed")
    finally:
        await connection.close()


@pytest.mark.parametrize(
    ("scheme", "query"),
    [
        ("kafka", ""),
        ("kafka", "?sasl.mechanism=PLAIN"),
        ("kafkas", ""),
        ("kafkas", "?sasl.mechanism=scram-sha-256&client.id=mine"),
    ],
)
async def test_a_user_signs_in(topic: ScratchTopic, kafka_folder: Path, scheme: str, query: str) -> None:
    port = find_port(topic, "SASL_SSL" if scheme == "kafkas" else "SASL_PLAINTEXT")
    url = f"{scheme}://collect@127.0.0.1:{port}/{topic.name}{query}"
    ca = (kafka_folder / "cert.pem").read_text() if scheme == "kafkas" else ""
    assert await read_ends(url, "secret", ca=ca) == [2, 1]
    with pytest.raises(Permanent, match="refused the login of collect"):
        await read_ends(url, "another", ca=ca)


async def test_a_login_on_a_port_without_sasl_is_explained(topic: ScratchTopic) -> None:
    with pytest.raises(Permanent, match="does not use SASL on this port"):
        await read_ends(topic.url.replace("//", "//collect@"), "secret")


async def test_the_certificate_and_its_name_are_verified(topic: ScratchTopic, kafka_folder: Path) -> None:
    url = f"kafkas://collect@127.0.0.1:{find_port(topic, 'SASL_SSL')}/{topic.name}"
    with pytest.raises(Permanent, match="the certificate is not trusted"):
        await read_ends(url, "secret")
    with pytest.raises(Permanent, match="the certificate is not trusted"):
        await read_ends(url.replace("127.0.0.1", "localhost"), "secret", ca=(kafka_folder / "cert.pem").read_text())


async def test_a_refused_address_that_the_cluster_advertises_gets_no_connection(topic: ScratchTopic) -> None:
    port = find_port(topic, "ELSEWHERE")
    with socket.create_server(("127.0.0.2", port)) as forbidden:
        with pytest.raises(Permanent, match=rf"the cluster names 127\.0\.0\.2:{port} as a broker, but .* loopback"):
            await read_ends(f"kafka://127.0.0.1:{port}/{topic.name}")
        forbidden.setblocking(False)
        with pytest.raises(BlockingIOError):
            forbidden.accept()


async def test_a_bound_password_goes_to_no_other_broker(topic: ScratchTopic) -> None:
    url = f"kafka://collect@localhost:{find_port(topic, 'SASL_PLAINTEXT')}/{topic.name}"
    with pytest.raises(Permanent, match=r"names 127\.0\.0\.1:\d+ as a broker, but the password is bound"):
        await read_ends(url, "secret", secrets={"secret": ["localhost"]})


async def test_a_missing_topic_is_not_created_and_the_nearest_is_named(topic: ScratchTopic) -> None:
    with pytest.raises(Permanent, match=rf"has no topic '{topic.name}s'; did you mean {topic.name}\?"):
        await read_ends(f"{topic.url}s")


async def test_one_broker_of_the_url_is_enough(topic: ScratchTopic) -> None:
    url = topic.url.replace("//", f"//127.0.0.1:{reserve_ports(1)},")
    assert await read_ends(url, policy=CALLER_POLICY) == [2, 1]


async def test_a_command_gives_up_on_a_closed_port() -> None:
    with pytest.raises(Retryable, match="Connection refused; check url"):
        await read_ends(f"kafka://127.0.0.1:{reserve_ports(1)}/orders", policy=CALLER_POLICY)


async def test_the_rules_refuse_a_broker_of_the_url() -> None:
    with pytest.raises(Permanent, match="which is a cloud metadata address"):
        await read_ends("kafka://127.0.0.1,169.254.169.254/orders")


@pytest.mark.parametrize(
    "setting",
    [
        "plugin.library.paths=/tmp/a.so",
        "sasl.kerberos.kinit.cmd=id",
        "sasl.mechanism=GSSAPI",
        "ssl.ca.location=/etc/shadow",
        "bootstrap.servers=10.0.0.1",
        "isolation.level=read_uncommitted",
        "client.id=a;plugin.library.paths=a",
        "plugin%2Elibrary.paths=a",
    ],
)
def test_only_listed_settings_are_allowed(setting: str) -> None:
    with pytest.raises(InvalidOption, match="not allowed"):
        KafkaOptions(url=f"kafka://host/orders?{setting}")

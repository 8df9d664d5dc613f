"""The options of all Kafka plugins, and the configuration of a client that follows from them."""

import re
import ssl
from typing import Annotated, Any, ClassVar
from urllib.parse import parse_qsl, unquote, urlsplit

from collect_node._plugin.options import InvalidOption, Secret, about, check_driver_url, require_package
from collect_node._plugin.remedies import THE_URL
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import PluginOptions
from collect_node.schema.connections import TlsFiles
from plugins.kafka.system import SYSTEM
from plugins.shared.network.tls import build_plain_scheme_error, create_client_context

TOPIC_NAME = re.compile(r"(?!\.\.?$)[A-Za-z0-9._-]{1,249}")
"""The names that Kafka allows."""
CONSUMER_SETTINGS = frozenset(
    {
        "fetch.max.bytes",
        "fetch.min.bytes",
        "fetch.wait.max.ms",
        "max.partition.fetch.bytes",
        "queued.max.messages.kbytes",
    }
)
PRODUCER_SETTINGS = frozenset(
    {"batch.num.messages", "batch.size", "compression.level", "compression.type", "linger.ms"}
)
COMMON_SETTINGS = frozenset(
    {
        "broker.address.family",
        "client.id",
        "client.rack",
        "connections.max.idle.ms",
        "message.max.bytes",
        "receive.message.max.bytes",
        "sasl.mechanism=PLAIN",
        "sasl.mechanism=SCRAM-SHA-256",
        "sasl.mechanism=SCRAM-SHA-512",
        "socket.connection.setup.timeout.ms",
        "socket.timeout.ms",
    }
)
"""The settings that a URL may have. Others load code, run commands, read files, or would break exactly once."""


class KafkaOptions(PluginOptions, kw_only=True):
    """The options of all Kafka plugins. A path in `url` sets `topic`."""

    url_options: ClassVar[frozenset[str]] = COMMON_SETTINGS | CONSUMER_SETTINGS | PRODUCER_SETTINGS

    url: Annotated[
        str,
        about(
            "One or more brokers, separated by commas. `kafkas` encrypts. With a user, the client signs in by SASL.",
            "kafkas://collect@kafka1.example.org:9093,kafka2.example.org:9093?sasl.mechanism=SCRAM-SHA-512",
        ),
    ]
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "KAFKA"})] = None
    topic: Annotated[str, about("The topic. It can also be given as the path of `url`.", "orders")] = ""

    def __post_init__(self) -> None:
        example = "kafka://host:9092/topic"
        parts = check_driver_url(self.url, SYSTEM.ports, example, self.url_options, several_hosts=True)
        in_url = unquote(parts.path).strip("/")
        if in_url and self.topic not in ("", in_url):
            raise InvalidOption("topic", f"differs from the topic {in_url!r} in {THE_URL}", remedy="remove one of them")
        self.topic = self.topic or in_url
        if self.topic and not TOPIC_NAME.fullmatch(self.topic.replace(STREAM_PLACEHOLDER, "stream")):
            raise InvalidOption(
                "url" if in_url else "topic",
                "does not name a valid topic",
                allowed="up to 249 letters, digits, dots, underscores and hyphens",
            )
        require_package("url", "confluent_kafka", "kafka")

    @property
    def user(self) -> str:
        """The SASL user; "" if the client does not sign in."""
        return unquote(urlsplit(self.url).netloc.rpartition("@")[0])

    def parse_settings(self) -> dict[str, str]:
        """Return the settings of the driver in `url`, by their names in lower case."""
        return {name.lower(): value for name, value in parse_qsl(urlsplit(self.url).query)}

    def list_brokers(self) -> list[tuple[str, int]]:
        """List the host and the port of each broker in `url`."""
        parts = urlsplit(self.url)
        servers = [urlsplit(f"//{server}") for server in parts.netloc.rpartition("@")[2].split(",")]
        return [(server.hostname or "", server.port or SYSTEM.ports[parts.scheme]) for server in servers]


def build_client_config(options: KafkaOptions, tls: TlsFiles | None, defaults: dict[str, Any]) -> dict[str, Any]:
    """Build librdkafka's configuration, without the brokers. The settings in the URL override `defaults`.

    Raises Permanent (code "tls") for invalid TLS files.
    """
    parts = urlsplit(options.url)
    is_encrypted = parts.scheme == "kafkas"
    config: dict[str, Any] = {
        "client.id": "collect-node",
        "enable.metrics.push": False,
        "log_level": 0,  # it would write to standard error
        "reconnect.backoff.max.ms": 1000,
        "security.protocol": "ssl" if is_encrypted else "plaintext",
        "socket.keepalive.enable": True,
    }
    if options.user:
        config |= {
            "security.protocol": f"sasl_{config['security.protocol']}",
            "sasl.mechanism": "PLAIN" if is_encrypted else "SCRAM-SHA-512",  # PLAIN sends the password itself
            "sasl.username": options.user,
            "sasl.password": options.password or "",
        }
    if is_encrypted:
        config |= _build_tls_config(tls or TlsFiles())
    elif tls is not None:
        raise build_plain_scheme_error("kafka")
    for name, value in (defaults | options.parse_settings()).items():
        config[name] = value.upper() if name == "sasl.mechanism" else value
    return config


def _build_tls_config(files: TlsFiles) -> dict[str, str]:
    create_client_context(files)  # explains an invalid file
    config = {
        "ssl.ca.pem": files.ca,
        "ssl.ca.location": None if files.ca else ssl.get_default_verify_paths().cafile,
        "ssl.certificate.pem": files.cert,
        "ssl.key.pem": files.key or files.cert,
    }
    return {name: value for name, value in config.items() if value}

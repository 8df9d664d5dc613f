"""Creates Kafka clients, asks the cluster about topics and offsets, and explains the driver's errors."""

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeVar

from collect_node._plugin.hosts import is_allowed_host, normalize_host
from collect_node._plugin.remedies import THE_URL
from collect_node.platform import find_unsupported
from collect_node.plugin import CollectError, Permanent, PluginContext, Retryable
from plugins.kafka.options import KafkaOptions, build_client_config
from plugins.kafka.resolver import attach_brokers
from plugins.shared.network.net import (
    NetworkRules,
    explain_certificate_error,
    get_policy,
    get_route,
    resolve_host,
)
from plugins.shared.options.decoding import find_nearest_name

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError, Producer
    from confluent_kafka.admin import AdminClient

T = TypeVar("T")

RESPONSE_TIMEOUT = 30.0
"""Seconds to wait for any response from the cluster."""
POLL_INTERVAL = 0.05
"""Seconds between two looks at the errors of a client, while a response is awaited."""
_DRIVER_DETAILS = re.compile(r"^\w+://|/(bootstrap|-?\d+)(?=:)|Connect to \S+ failed: | \(after \d+ms.*")
"""The parts of an error that tell a user nothing. `host:port: reason` remains."""
CONSUMER_CONFIG = {
    "auto.offset.reset": "error",  # any other value skips or repeats records silently
    "check.crcs": True,
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
    "fetch.queue.backoff.ms": 10,
    "fetch.wait.max.ms": 100,
    "group.id": "collect-node",  # the driver requires one, but the consumer never joins it
    "isolation.level": "read_committed",
    "queued.max.messages.kbytes": 16_384,
}


class Topic(NamedTuple):
    """A Kafka topic, as the broker describes it.

    `id`: changes if the topic is created anew; "" before Kafka 2.8. `partitions`: their number.
    """

    name: str
    id: str
    partitions: int


class _Faults:
    """What the threads of the clients have reported. It must not refer to a client, which refers to it.

    `permanent`: an error that waiting cannot cure. `last`: the text of the last failed connection.
    """

    def __init__(self, options: KafkaOptions, context: PluginContext) -> None:
        self._options = options
        self._network = context.network
        self._password_hosts = context.internal.secrets.get(options.password or "")
        self.permanent: CollectError | None = None
        self.last = ""
        self._all_brokers_down = False
        self._failed_brokers = set[str]()

    def note_error(self, error: "KafkaError") -> None:
        if error.name() == "_ALL_BROKERS_DOWN":
            self._all_brokers_down = True
        else:
            self.last = _DRIVER_DETAILS.sub("", error.str())
            self._failed_brokers.add(self.last.partition(": ")[0])
            self.permanent = self.permanent or _explain_login_error(error, self._options)

    def have_all_failed(self, brokers: Iterable[str]) -> bool:
        """The driver may also report that all brokers are down before it has been given the last one."""
        return self._all_brokers_down and self._failed_brokers.issuperset(brokers)

    def find_address(self, host: str, port: int) -> str:
        """Return the address at which a broker may be reached; "" if there is none. The driver's threads call it."""
        network = self._network
        is_advertised = (host.lower(), port) not in self._options.list_brokers()
        try:
            if is_advertised and isinstance(network, NetworkRules):
                network = network.get_endpoint_rules(host, port)
            if self._password_hosts is not None and not is_allowed_host(normalize_host(host), self._password_hosts):
                raise Permanent("the password is bound to other hosts; add this one to its secret", code="network")
            return asyncio.run(resolve_host(network, host, port))
        except Permanent as error:
            prefix = f"the cluster names {host}:{port} as a broker, but " if is_advertised else ""
            self.permanent = Permanent(f"{prefix}{error}", code=error.code, fault=error.fault)
            return ""


class KafkaConnection:
    """The clients of one plugin. Each obeys the network rules, also for the brokers that the cluster names.

    All methods raise CollectError. `server`: the first broker of the URL, for messages.
    """

    def __init__(self, context: PluginContext) -> None:
        self._context = context
        self._options: KafkaOptions = context.options
        self._faults = _Faults(self._options, context)
        self._brokers = [
            f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self._options.list_brokers()
        ]
        self._admin: AdminClient | None = None
        self._clients = contextlib.ExitStack()
        self._calls: set[asyncio.Future[Any]] = set()
        self._has_answered = False
        self.server = self._brokers[0]

    async def create_consumer(self, settings: dict[str, Any] | None = None) -> "Consumer":
        """Create a consumer of committed records, for `assign`. It reports the end of a partition as an error event."""
        from confluent_kafka import Consumer

        await self._check_brokers()
        consumer = self._create_client(Consumer, CONSUMER_CONFIG | (settings or {}))
        self._clients.callback(consumer.close)
        return consumer

    async def create_producer(self, settings: dict[str, Any]) -> "Producer":
        """Create a producer. It lives until the caller drops it, so the caller must flush or purge it."""
        from confluent_kafka import Producer

        await self._check_brokers()
        return self._create_client(Producer, settings)

    def get_number(self, setting: str, default: int) -> int:
        """Return a numeric setting of the driver that the URL may override."""
        value = self._options.parse_settings().get(setting, "")
        return int(value) if value.isdecimal() else default

    async def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a blocking call of a client in a thread. It must have a timeout, because `close` waits for it."""
        running = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
        self._calls.add(running)
        running.add_done_callback(self._forget_call)
        with self.translate_errors():
            return await asyncio.shield(running)

    async def ask(self, send: "Callable[[AdminClient], Iterable[Future[T]]]") -> list[T]:
        """Send requests with the admin client, and return their results. A refused login or address fails at once."""
        if self._admin is None:
            from confluent_kafka.admin import AdminClient

            await self._check_brokers()
            if self._admin is None:  # a concurrent call may have been faster
                self._admin = self._create_client(AdminClient, {})
        with self.translate_errors():
            futures = list(send(self._admin))
            deadline = time.monotonic() + RESPONSE_TIMEOUT
            while (await self.call(wait, futures, POLL_INTERVAL)).not_done:
                self._admin.poll(0)
                self.raise_permanent_fault()
                # A command does not wait for brokers that have refused its first connection.
                is_impatient = get_policy(self._context.network).is_attended and not self._has_answered
                if (is_impatient and self._faults.have_all_failed(self._brokers)) or time.monotonic() > deadline:
                    raise self._build_unreachable_error()
            self._has_answered = True
            return [future.result() for future in futures]

    async def list_topics(self) -> list[str]:
        """List the topics that the user may see, in alphabetical order."""
        await self.ask(lambda admin: [admin.describe_cluster(request_timeout=RESPONSE_TIMEOUT)])
        assert self._admin is not None
        return sorted((await self.call(self._admin.list_topics, None, RESPONSE_TIMEOUT)).topics)

    async def describe_topic(self, name: str) -> Topic:
        """Raise Permanent (code "source-missing") if the topic does not exist. It is never created."""
        from confluent_kafka import TopicCollection

        try:
            (topic,) = await self.ask(
                lambda admin: admin.describe_topics(TopicCollection([name]), request_timeout=RESPONSE_TIMEOUT).values()
            )
        except Permanent as error:
            if error.code != "source-missing":
                raise
            nearest = find_nearest_name(name, await self.list_topics())
            remedy = f"did you mean {nearest}?" if nearest and nearest != name else "create it, or check its name"
            raise Permanent(f"{self.server} has no topic {name!r}; {remedy}", code="source-missing") from None
        has_id = topic.topic_id.get_most_significant_bits() or topic.topic_id.get_least_significant_bits()
        return Topic(name, str(topic.topic_id) if has_id else "", len(topic.partitions))

    async def list_offsets(
        self, topic: str, partitions: Iterable[int], which: Literal["first", "committed", "end"]
    ) -> list[int]:
        """Return an offset of each partition.

        "first": the oldest that it still has. "end": the next that it will assign. "committed": the same, unless a
        transaction is open, whose first offset it then is.
        """
        from confluent_kafka import IsolationLevel, TopicPartition
        from confluent_kafka.admin import OffsetSpec  # type: ignore[attr-defined]  # it is public, but not in __all__

        spec = OffsetSpec.earliest() if which == "first" else OffsetSpec.latest()  # type: ignore[no-untyped-call]
        request = {TopicPartition(topic, partition): spec for partition in partitions}
        level = IsolationLevel.READ_COMMITTED if which == "committed" else IsolationLevel.READ_UNCOMMITTED

        def send(admin: "AdminClient") -> list[Future[Any]]:
            futures = admin.list_offsets(request, isolation_level=level, request_timeout=RESPONSE_TIMEOUT)
            return [futures[partition] for partition in request]

        try:
            return [result.offset for result in await self.ask(send)]
        except Permanent as error:
            if error.code != "source-missing":
                raise
            raise Retryable(f"the partitions of {topic} are being created or deleted", code="busy") from error

    def raise_permanent_fault(self) -> None:
        """Raise the refusal of a login, a certificate or a broker's address. The driver itself would try for ever."""
        if self._faults.permanent is not None:
            raise self._faults.permanent

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Raise the driver's errors as CollectErrors. Their `__cause__` is the KafkaException."""
        from confluent_kafka import KafkaException

        try:
            yield
        except KafkaException as error:
            raise self.translate_error(error.args[0]) from error

    def translate_error(self, error: "KafkaError") -> CollectError:
        """Build the error that tells a user what to do."""
        name = error.name()
        if refusal := self._faults.permanent or _explain_login_error(error, self._options):
            return refusal
        if name.endswith("AUTHORIZATION_FAILED"):
            user = self._options.user or "anonymous clients"
            return Permanent(f"{self.server}: {error.str()}; add an ACL that allows it for {user}", code="permission")
        if name in ("UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC"):
            return Permanent(
                f"{self.server}: {error.str()}; create the topic, or check its name", code="source-missing"
            )
        if name == "_INVALID_ARG":
            return Permanent(f"url: {error.str()}; correct this setting", code="options")
        if name in ("_TRANSPORT", "_TIMED_OUT", "_TIMED_OUT_QUEUE", "_ALL_BROKERS_DOWN", "_RESOLVE"):
            return self._build_unreachable_error()
        return Retryable(f"{self.server}: {error.str()}", code="server")

    async def close(self) -> None:
        """Wait for the running calls, and close the consumers and the admin client. It may be called twice."""
        if self._calls:
            await asyncio.wait(self._calls)
        await asyncio.to_thread(self._destroy_clients)

    def _destroy_clients(self) -> None:
        self._clients.close()
        admin = self._admin
        self._admin = None
        if admin is not None:
            admin.__exit__(None, None, None)

    def _forget_call(self, call: "asyncio.Future[Any]") -> None:
        self._calls.discard(call)
        if not call.cancelled():
            call.exception()  # its caller may have been cancelled, and asyncio would then log it

    async def _check_brokers(self) -> None:
        """Raise Permanent if the rules refuse a broker of the URL, and Retryable if none has an address."""
        if self._context.network is None:
            return
        failures = []
        for host, port in self._options.list_brokers():
            try:
                await self._context.network.check_host(host, port)
            except Retryable as error:
                failures.append(error)
        if len(failures) == len(self._brokers):
            raise failures[0]

    def _create_client(self, kind: Callable[[dict[str, Any]], T], settings: dict[str, Any]) -> T:
        if problem := find_unsupported("use Kafka"):  # `attach_brokers` would not find its functions
            raise Permanent(problem, code="options")
        config = build_client_config(self._options, get_route(self._context.network).tls, settings)
        with self.translate_errors():
            client = kind(config | {"error_cb": self._faults.note_error})
        attach_brokers(client, self._brokers, self._faults)
        return client

    def _build_unreachable_error(self) -> Retryable:
        if not self._faults.last:
            hint = "" if self._has_answered else "; if its port needs TLS or a login, write url as kafkas://user@host"
            return Retryable(f"{self.server} did not answer within {RESPONSE_TIMEOUT:g} s{hint}", code="unreachable")
        return Retryable(
            f"cannot connect to {self._faults.last}; "
            f"check {THE_URL} and the network, and that this host can reach the addresses that the brokers advertise",
            code="unreachable",
        )


def _explain_login_error(error: "KafkaError", options: KafkaOptions) -> Permanent | None:
    """Build the error for a refused certificate, login or SASL mechanism. Returns None for any other cause."""
    text = error.str()
    host, port = options.list_brokers()[0]
    server = f"{host}:{port}"
    if "certificate verify failed" in text:
        return explain_certificate_error(server, "certificate verify failed: unknown issuer, or another host name")
    if (untrusted := explain_certificate_error(server, text)) is not None:
        return untrusted
    if error.name() != "_AUTHENTICATION" or "Local: " in text or "Disconnected" in text:  # a connection was lost
        return None
    if "handshake failed" in text:
        offered = text.partition("supported mechanisms:")[2].partition("(after")[0].strip()
        if offered in ("", "(n/a)"):
            return Permanent(f"{server} does not use SASL on this port; remove the user from url", code="credentials")
        return Permanent(
            f"{server} offers {offered}; choose one with ?sasl.mechanism= in {THE_URL}", code="credentials"
        )
    return Permanent(
        f"{server} refused the login of {options.user}: check the user, the password and sasl.mechanism",
        code="credentials",
    )

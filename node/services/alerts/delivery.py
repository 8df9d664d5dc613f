"""Delivers one message to one receiver.

Only mesh admins configure receivers, so receivers may be in private networks, which tasks can reach only with
`[network] allow`. The other `[network]` keys still apply, except `ca_file` to Apprise.
"""

import asyncio
import base64
import contextlib
import importlib.util
import json
import os
import re
import ssl
import sys
from datetime import UTC, datetime
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from collect_node.plugin import CollectError
from node.execution.host.secrets import Secrets, mask_secrets
from node.services.alerts.messages import AlertMessage
from node.services.alerts.settings import Receiver
from plugins.http.connector import open_session
from plugins.shared.network.apprise_process import MAX_ANSWER_BYTES
from plugins.shared.network.net import NetworkRules, explain_connection_error
from plugins.shared.network.refusals import is_refusal
from plugins.shared.options import decoding as option_decoding

TIMEOUT = 15.0
"""Seconds. `collect alert test` must have its answer before the client gives up."""
BODY_TIMEOUT = 5.0
"""Seconds to wait for the body of a response whose status has arrived."""
MAX_ANSWER_CHARS = 200
"""Characters of a receiver's answer that are shown."""
_URL_TOKEN = re.compile(r"[\w-]{8,}")
PRIVATE_NETWORKS = (
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1/128",
    "fc00::/7",
)
APPRISE_VARIABLES = ("PATH", "LANG", "TZ", "PYTHONPATH", "SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE")
"""All that Apprise gets of the environment, so that it takes no proxy and no credentials from there."""


class DeliveryError(Exception):
    """The text contains no secrets. `uncertain`: the message may have arrived."""

    def __init__(self, reason: str, *, uncertain: bool = False) -> None:
        super().__init__(reason[:300])
        self.uncertain = uncertain


class AlertSender:
    def __init__(self, secrets: Secrets, rules: NetworkRules) -> None:
        self._secrets = secrets
        arguments: dict[str, Any] = rules.arguments | {"allow": [*rules.allow, *PRIVATE_NETWORKS]}
        self._rules = NetworkRules(**arguments)

    async def deliver_message(self, receiver: Receiver, message: AlertMessage) -> str:
        """Send the message, and return the beginning of the receiver's answer without secrets.

        Raises:
            DeliveryError: If the message could not be sent, or the receiver has refused it.

        """
        url = password = ""
        try:
            url, password = self._read_credentials(receiver)
            async with asyncio.timeout(TIMEOUT):
                body = await self._dispatch_message(receiver, message, url=url, password=password)
        except TimeoutError:
            raise DeliveryError(f"no answer within {TIMEOUT:g} s", uncertain=True) from None
        except (CollectError, aiohttp.ClientError, OSError, ValueError) as error:
            reason = mask_secrets(str(explain_connection_error(receiver.kind, error)), filter(None, (url, password)))
            unsent = (CollectError, aiohttp.ClientConnectorError, ConnectionRefusedError, ValueError)
            raise DeliveryError(reason, uncertain=not isinstance(error, unsent)) from None

        answer = _build_excerpt(body, _list_secrets(receiver, url, password))
        if _is_refused(body):
            raise DeliveryError(f"the receiver has refused the message: {answer}")
        return answer

    def _read_credentials(self, receiver: Receiver) -> tuple[str, str]:
        """Return the URL and the password. A secret that is bound to hosts goes to no other host."""
        secrets = {name: self._secrets.get_with_hosts(name) for name in receiver.secrets}
        url = receiver.url if isinstance(receiver.url, str) else secrets[receiver.url["secret"]][0]
        for name, (_, allowed) in secrets.items():
            if allowed is not None and (refusal := option_decoding.check_recipients(name, allowed, [url])):
                raise DeliveryError(refusal)
        return url, secrets[receiver.password["secret"]][0] if isinstance(receiver.password, dict) else ""

    async def _dispatch_message(self, receiver: Receiver, message: AlertMessage, *, url: str, password: str) -> bytes:
        """Send the message in the way of its receiver, and return the body of the answer, if there is one."""
        if receiver.kind == "apprise":
            return await _send_with_apprise(url, message, self._rules)

        address = receiver.parse_url(url)
        headers = _build_headers(receiver.user, password)
        if receiver.kind == "email":
            await self._rules.check_host(address.host or "", address.port or 25)
            await asyncio.to_thread(self._send_email, receiver, message, url=address, password=password)
            return b""
        if receiver.kind == "alertmanager":
            endpoint = address if address.path.endswith("api/v2/alerts") else address / "api/v2/alerts"
            return await self._send_http(endpoint, headers, message.to_alertmanager(datetime.now(UTC)))
        return await self._send_http(address, headers, message.to_webhook() if receiver.kind == "webhook" else None)

    async def _send_http(self, url: URL, headers: dict[str, str], body: object) -> bytes:
        method, data = ("GET", None) if body is None else ("POST", msgspec.json.encode(body))
        async with (
            open_session(self._rules, 1) as http,
            http.request(method, url, data=data, headers=headers, allow_redirects=False) as answer,
        ):
            if answer.status >= 300:
                raise DeliveryError(f"{url.host} answered with the status {answer.status}; check url and password")
            if body is None:  # a heartbeat has no message that could be refused
                return b""
            return await _read_answer(answer)

    def _send_email(self, receiver: Receiver, message: AlertMessage, *, url: URL, password: str) -> None:
        """Send the mail. With a password, the server must offer TLS."""
        import smtplib
        from email.message import EmailMessage
        from email.utils import formatdate, make_msgid

        mail = EmailMessage()
        host = url.host or ""
        tls = ssl.create_default_context()
        mail["From"] = receiver.from_
        mail["To"] = ", ".join(receiver.to)
        mail["Subject"] = message.subject
        mail["Date"] = formatdate()
        mail["Message-ID"] = make_msgid(domain=host)
        mail.set_content(message.text, cte="quoted-printable")

        if self._rules.ca_file:
            tls.load_verify_locations(self._rules.ca_file)
        with (
            smtplib.SMTP_SSL(host, url.port or 465, timeout=TIMEOUT, context=tls)
            if url.scheme == "smtps"
            else smtplib.SMTP(host, url.port or 25, timeout=TIMEOUT)
        ) as server:
            server.ehlo()
            if url.scheme == "smtp" and (password or server.has_extn("starttls")):
                server.starttls(context=tls)
            if password:
                server.login(receiver.user or "", password)
            server.send_message(mail)


async def _read_answer(response: aiohttp.ClientResponse) -> bytes:
    """Return the beginning of the body. If it breaks off, the successful status still counts."""
    body = b""
    with contextlib.suppress(aiohttp.ClientError, TimeoutError):
        async with asyncio.timeout(BODY_TIMEOUT):
            while block := await response.content.read(MAX_ANSWER_BYTES - len(body)):
                body += block
    return body


def _is_refused(body: bytes) -> bool:
    try:
        # The rule needs only ASCII, so a message in an encoding such as GBK must not hide the refusal.
        return is_refusal(json.loads(body.decode("utf-8-sig", "replace"), strict=False))
    except (ValueError, RecursionError):
        return False


def _list_secrets(receiver: Receiver, url: str, password: str) -> list[str]:
    """List the credentials that an answer may quote. A secret URL may have its token in any part."""
    secrets = []
    if password:
        secrets += [password, _build_headers(receiver.user, password)["Authorization"].partition(" ")[2]]
    if not isinstance(receiver.url, str):
        secrets += [url, *_URL_TOKEN.findall(url)]
    return secrets


def _build_excerpt(body: bytes, secrets: list[str]) -> str:
    text = mask_secrets(body.decode(errors="replace"), secrets)
    return " ".join(text.split())[:MAX_ANSWER_CHARS]


def _build_headers(user: str | None, password: str) -> dict[str, str]:
    basic = base64.b64encode(f"{user}:{password}".encode()).decode()
    authorization = f"Basic {basic}" if user else f"Bearer {password}"
    return {"Content-Type": "application/json"} | ({"Authorization": authorization} if password else {})


async def _send_with_apprise(url: str, message: AlertMessage, rules: NetworkRules) -> bytes:
    if importlib.util.find_spec("apprise") is None:
        raise DeliveryError("Apprise is not installed; run `pip install '.[notify]'` in the clone on every host")
    kind = "success" if message.alert.state == "resolved" else "failure"
    content = {"title": message.subject, "body": message.text, "notify_type": kind}
    payload = msgspec.json.encode([url, content, rules.arguments])
    environment = {name: os.environ[name] for name in APPRISE_VARIABLES if name in os.environ} | {"NETRC": os.devnull}
    if rules.proxy:
        environment |= {"http_proxy": rules.proxy, "https_proxy": rules.proxy, "no_proxy": ",".join(rules.no_proxy)}
    pipe = asyncio.subprocess.PIPE
    devnull = asyncio.subprocess.DEVNULL
    # -P: tasks write into the current folder, so no module may come from there.
    command = (sys.executable, "-P", "-m", "collect_node.launcher", "plugins.shared.network.apprise_process")
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=devnull, env=environment)
    try:
        output, _ = await process.communicate(payload)
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        reason = output.decode(errors="replace") or "`apprise -vv -b test URL` tells why"
        raise DeliveryError(f"Apprise could not send it: {reason}")
    return output

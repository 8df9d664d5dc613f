"""The HTTPS port that sites dial. It serves only `/v1/site/`, and is closed until the mesh has a site.

The node issues its own certificate, from the authority that the tokens name. The certificate names every host that a
site was told to dial, so it is also valid behind a load balancer or a forwarded port.
"""

import asyncio
import contextlib
import ipaddress
import ssl
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import accumulate, zip_longest
from pathlib import Path
from urllib.parse import urlsplit

from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from node.api.certificate import Certificate, load_tls
from node.api.server import HttpServer
from node.base.address import choose_advertised_address, join_address
from node.base.logs import get_logger
from node.config.values import SITES_PORT
from node.features.sites.main.records import Authorities, Authority, SiteRecord, SiteRecords
from node.features.sites.main.settings import URLS
from node.features.sites.protocol.site_tokens import begin_certificate
from node.service import ServiceHost
from state.storage.durable import replace_file

PORT_FILE = "site-port"
MAX_HOST_BYTES = 32 << 10
"""The room for hosts in a certificate. OpenSSL refuses a certificate of more than 100 KiB."""

log = get_logger(__name__)


class SiteListener:
    """The HTTPS server for sites.

    `url`: where sites reach this node; "" while the port is closed. `error`: why it cannot be opened.
    """

    def __init__(self, host: ServiceHost, build_app: Callable[[], web.Application]) -> None:
        self._host = host
        self._config = host.config.sites
        self._build_app = build_app
        self._sites = host.get_shared_records(SiteRecords)
        self._authorities = host.get_shared_records(Authorities)
        self.url = self.error = ""
        self._server: HttpServer | None = None
        self._opening = asyncio.Lock()
        self._is_closed = False
        cert = self._config.tls_cert
        key = self._config.tls_key
        self.certificate = Certificate(cert, key, "sites") if cert and key else None
        self._issued: tuple[object, ssl.SSLContext] | None = None
        self._site_hosts: tuple[object, list[str]] = (None, [])

    async def open(self) -> str:
        """Open the port unless it is open, and return `url`."""
        async with self._opening:
            if self._server is None and "api" in self._host.config.node.roles and not self._is_closed:
                try:
                    await self._start_server()
                except OSError as error:
                    before = self.error
                    self.error = f"sites cannot connect: {error.strerror or error}; check sites.bind"
                    if not before:
                        log.warning(self.error)
        return self.url

    async def close(self) -> None:
        self._is_closed = True
        if self._server is not None:
            await self._server.stop()

    async def _start_server(self) -> None:
        if self.certificate is None:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            context.sni_callback = self._use_issued_certificate
        server = await self._bind_port(self.certificate.context if self.certificate else context)
        await server.serve(self._build_app())
        mesh_address = self._host.config.mesh.advertise
        given = self._config.advertise
        mesh_host = mesh_address.host if mesh_address and not self._config.bind else None
        advertise = str(given) if given else mesh_host
        self._server = server
        self.error = ""
        self.url = "https://" + choose_advertised_address(join_address(*server.address), advertise)
        log.info("listening for sites", url=self.url)

    async def _bind_port(self, context: ssl.SSLContext) -> HttpServer:
        """Bind the configured port. Otherwise prefer the one of the last start, which sites know. Raises OSError."""
        given = self._config.bind
        mesh = self._host.config.mesh.bind
        path = self._host.data / PORT_FILE
        if given is not None and given.port:
            return await HttpServer.bind(given.host, given.port, tls=context)
        ports = [SITES_PORT] if given is None and mesh.port else []
        with contextlib.suppress(OSError, ValueError):
            ports.insert(0, int(path.read_text()) % 65536)
        for port in ports:
            with contextlib.suppress(OSError):
                server = await HttpServer.bind((given or mesh).host, port, tls=context)
                break
        else:
            server = await HttpServer.bind((given or mesh).host, 0, tls=context)
        with contextlib.suppress(OSError):
            replace_file(path, b"%d\n" % server.address[1])
        return server

    def _use_issued_certificate(self, connection: ssl.SSLObject, _name: str | None, _: ssl.SSLContext) -> int | None:
        if (authority := self._authorities.get(b"")) is None:
            return ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE
        hosts = self._list_hosts()
        if self._issued is None or self._issued[0] != (authority.seed, hosts):
            try:
                self._issued = (authority.seed, hosts), _issue_certificate(authority, hosts, self._host.data)
            except OSError as error:
                log.warning("no certificate for sites was issued", error=str(error))
                return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        connection.context = self._issued[1]
        return None

    def _list_hosts(self) -> list[str]:
        if (records := self._sites.by_key) is not self._site_hosts[0]:
            self._site_hosts = records, _list_site_hosts(records.values())
        own = _extract_hosts([self.url, *self._host.settings.get(URLS)])
        return list(dict.fromkeys([*own, *self._site_hosts[1]]))


def _list_site_hosts(sites: Iterable[SiteRecord]) -> list[str]:
    """List as many hosts as fit into a certificate. The tenants take turns, so that none can crowd out the others."""
    urls = defaultdict[str, list[str]](list)
    for site in sorted(sites, key=lambda site: site.created):
        tenant_urls = urls[site.tenant]  # even a revoked site fixes the place of its tenant in the order
        if not site.revoked:
            tenant_urls += site.urls
    hosts = [host for turn in zip_longest(*map(_extract_hosts, urls.values())) for host in turn if host]
    sizes = accumulate(max(len(host), 16) + 4 for host in hosts)  # an IPv6 address has 16 bytes, and a header 4
    return [host for host, size in zip(hosts, sizes, strict=True) if size <= MAX_HOST_BYTES]


def _extract_hosts(urls: list[str]) -> list[str]:
    return list(dict.fromkeys(host.rstrip(".") for url in dict.fromkeys(urls) if (host := urlsplit(url).hostname)))


def _name_host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.encode("idna").decode())


def _issue_certificate(authority: Authority, hosts: list[str], folder: Path) -> ssl.SSLContext:
    """Build a server context with a new key, and a certificate for these hosts."""
    key = ec.generate_private_key(ec.SECP256R1())
    issuer = authority.private_key
    certificate = (
        begin_certificate("collect-node", key.public_key(), issuer.public_key())
        .add_extension(x509.SubjectAlternativeName(map(_name_host, hosts)), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(issuer, None)
    )
    pem = serialization.Encoding.PEM
    form = serialization.PrivateFormat.PKCS8
    with tempfile.NamedTemporaryFile(dir=folder) as file:  # `ssl` loads keys only from files
        file.write(certificate.public_bytes(pem) + key.private_bytes(pem, form, serialization.NoEncryption()))
        file.flush()
        return load_tls(Path(file.name), Path(file.name))

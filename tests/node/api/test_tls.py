"""HTTP under TLS, with files that are renewed while the node serves."""

import logging
import shutil
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import pytest

from collect_node import AsyncClient, Unreachable
from node.api.certificate import Certificate, TlsError, load_tls
from tests.node.api.conftest import serve_routes
from tests.node.certificates import CertificateFiles, issue_certificate

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="makes its certificates with openssl")


async def gets_hello(client: AsyncClient) -> bool:
    return await client.request("GET", "/small", dict[str, str]) == {"hello": "you"}


class TlsServer(NamedTuple):
    """files: what the server was told to use. first, second: pairs to put there."""

    url: str
    certificate: Certificate
    files: CertificateFiles
    first: CertificateFiles
    second: CertificateFiles

    def install_files(self, cert: Path, key: Path) -> None:
        for source, target in zip((cert, key), self.files, strict=True):
            shutil.copy(source, target.with_suffix(".new"))
            target.with_suffix(".new").replace(target)

    async def presents_certificate(self, pair: CertificateFiles) -> bool:
        """Whether a new connection gets this certificate."""
        async with AsyncClient([self.url], tls=ssl.create_default_context(cafile=pair.cert)) as client:
            try:
                return await gets_hello(client)
            except Unreachable as error:
                if "certificate" not in str(error):
                    raise
                return False


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[TlsServer]:
    first, second = issue_certificate(tmp_path / "first"), issue_certificate(tmp_path / "second")
    files = CertificateFiles(tmp_path / "cert.pem", tmp_path / "key.pem")
    for source, target in zip(first, files, strict=True):
        shutil.copy(source, target)
    certificate = Certificate(*files)
    async with serve_routes(tls=certificate.context) as url:
        yield TlsServer(url, certificate, files, first, second)


def test_files_that_cannot_be_used_are_named(tmp_path: Path) -> None:
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    with pytest.raises(TlsError, match="tls_cert: there is no file"):
        load_tls(cert, key)
    cert.write_text("no certificate")
    key.write_text("no key")
    with pytest.raises(TlsError, match=r"cert\.pem"):
        load_tls(cert, key)


@needs_openssl
async def test_a_client_must_trust_the_certificate(served: TlsServer) -> None:
    assert served.url.startswith("https")
    assert await served.presents_certificate(served.first)
    async with AsyncClient([served.url]) as client:
        with pytest.raises(Unreachable, match="SSL_CERT_FILE"):
            await gets_hello(client)


@pytest.mark.costly
@needs_openssl
async def test_a_renewed_certificate_is_for_new_connections(served: TlsServer) -> None:
    trust = ssl.create_default_context(cafile=served.first.cert)
    async with AsyncClient([served.url], tls=trust) as opened:
        assert await gets_hello(opened)
        served.install_files(*served.second)
        assert await served.presents_certificate(served.first), "nobody has looked yet"
        served.certificate.reload_if_changed()
        assert await served.presents_certificate(served.second)
        assert not await served.presents_certificate(served.first)
        assert await gets_hello(opened), "what is open stays open"


@needs_openssl
async def test_a_mismatched_certificate_and_key_leave_the_old_pair_in_use(
    served: TlsServer, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        served.install_files(served.second.cert, served.first.key)
        served.certificate.reload_if_changed()
        served.certificate.reload_if_changed()
    assert [str(served.files.cert) in record.getMessage() for record in caplog.records] == [True]
    assert await served.presents_certificate(served.first)
    served.install_files(*served.second)
    served.certificate.reload_if_changed()
    assert await served.presents_certificate(served.second)


@pytest.mark.costly
@needs_openssl
async def test_files_that_are_gone_leave_the_old_pair(served: TlsServer, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        served.files.key.unlink()
        served.certificate.reload_if_changed()
    assert "tls_key: there is no file" in caplog.text
    assert await served.presents_certificate(served.first)
    served.install_files(*served.first)
    served.certificate.reload_if_changed()
    assert await served.presents_certificate(served.first)

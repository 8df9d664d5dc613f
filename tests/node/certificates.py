"""Issues self-signed TLS certificates for localhost."""

import subprocess
from pathlib import Path
from typing import NamedTuple


class CertificateFiles(NamedTuple):
    cert: Path
    key: Path


def issue_certificate(folder: Path, address: str = "127.0.0.1") -> CertificateFiles:
    """A new key and its own certificate for localhost and `address`, in new files."""
    folder.mkdir()
    pair = CertificateFiles(folder / "cert.pem", folder / "key.pem")
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=a"
    names = ["-addext", f"subjectAltName=DNS:localhost,IP:{address}"]
    subprocess.run(
        [*command.split(), *names, "-keyout", str(pair.key), "-out", str(pair.cert)],
        check=True,
        capture_output=True,
    )
    return pair

"""Certificates for servers and clients, and a function that reads a source over TLS or through an SSH tunnel."""

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from yarl import URL

from collect_node.plugin import CollectContext
from collect_node.plugin.testing import FolderRoots, make_context
from collect_node.schema.connections import SshTunnel, TlsFiles
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules, Route
from plugins.shared.network.tunnel import Tunnel
from plugins.shared.options.decoding import resolve_options
from tests.plugins.sample_data import make_request
from tests.support.plugin_runs import PLUGINS
from tests.support.servers import find_program

LOCAL = NetworkRules(allow=["127.0.0.0/8"])


async def read_records(
    plugin: str, options: dict[str, Any], *, ssh: SshTunnel | None = None, tls: TlsFiles | None = None
) -> list[Any]:
    """Read a source. With `ssh`, the plugin's own rules refuse the server, so only the tunnel can reach it."""
    url, tunnel = URL(options["url"]), None if ssh is None else Tunnel(ssh, LOCAL)
    rules = NetworkRules(allow=[] if ssh else ["127.0.0.0/8", "::1"])
    rules.route = Route(url.host or "", url.port or 0, tunnel, tls)
    kind, sessions = PLUGINS.get("source", plugin), SessionPool(rules)
    given = resolve_options(kind.Options, options, lambda _: "secret")
    source, request = kind(), make_request()
    await source.initialize(
        replace(make_context(given, roots=FolderRoots(Path()), http=sessions.get_session), network=rules)
    )
    try:
        records: list[Any] = []
        for shard in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=shard)):
                records += batch.records
        return records
    finally:
        await source.shutdown()
        await sessions.close()
        if tunnel is not None:
            tunnel.close()


@pytest.fixture(scope="module")
def pki() -> Iterator[Path]:
    """A folder with NAME.crt and NAME.key. `ca` has signed `server` (for localhost) and `client`, but not `other`."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
        named = [*signed, "-addext", "subjectAltName=DNS:localhost"]
        for file, flags in {"ca": [], "other": [], "server": named, "client": signed}.items():
            key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{file}.key"]
            command = [find_program("openssl"), "req", "-x509", *key, "-out", f"{file}.crt", "-subj", f"/CN={file}"]
            subprocess.run([*command, *flags], cwd=folder, check=True, capture_output=True)
        yield folder


def read_files(pki: Path, ca: str = "ca", client: str = "client") -> TlsFiles:
    cert, key = ((pki / f"{client}.{suffix}").read_text() if client else None for suffix in ("crt", "key"))
    return TlsFiles(ca=(pki / f"{ca}.crt").read_text(), cert=cert, key=key)

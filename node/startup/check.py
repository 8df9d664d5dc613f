"""`collect-node --check`: lists the problems that would keep a node from starting with this configuration.

It reads the configured files and folders and changes nothing. It opens no port and contacts no mesh, because
the node may be running.
"""

import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from node.api.auth import read_token
from node.api.certificate import load_tls
from node.base.data_directory import CannotStart, require_usable_directory
from node.config.config import Config
from node.features.sites.uplink import startup
from node.mesh.membership.bootstrap import describe_mesh_mismatch
from node.security.data_keys import DataKeys
from node.security.join_tokens import BadToken, parse_token
from node.security.keys import BadKey, read_cluster_key


def find_startup_problems(config: Config, join: str | None) -> list[str]:
    """Return a message for each problem, with its remedy. `join`: the token given with `--join`."""
    http = config.http
    checks: list[Callable[[], object]] = [partial(require_usable_directory, config.node.data_dir)]
    if http.token_file:
        checks.append(partial(read_token, http.token_file))
    if http.tls_cert and http.tls_key:
        checks.append(partial(load_tls, http.tls_cert, http.tls_key))
    checks.append(partial(_require_one_mesh, join, config.mesh.key_file))
    checks.append(partial(_require_encryption_keys, config))
    if config.upstream.token:
        checks.append(partial(startup.read_token, config.upstream.token))

    problems = []
    for check in checks:
        try:
            check()
        except (CannotStart, BadKey, BadToken) as error:
            problems.append(str(error))
    return problems


def _require_encryption_keys(config: Config) -> None:
    """Check the encryption keys. A systemd credential is skipped, because only the service can read it."""
    keys = config.encryption
    if not any(key.startswith("credential:") for key in (keys.key, keys.old_key)):
        with contextlib.suppress(OSError):  # `require_usable_directory` reports it
            DataKeys(config.node.data_dir, keys)


def _require_one_mesh(join: str | None, key_file: Path | None) -> None:
    """Raise CannotStart if the join token and the key file name different meshes.

    Raises BadKey or BadToken if one of them cannot be read.
    """
    key = read_cluster_key(key_file) if key_file else None
    token = parse_token(join) if join is not None else None
    if key and token and key.mesh_id != token.mesh_id:
        raise CannotStart(describe_mesh_mismatch(token.mesh_id, key.mesh_id))

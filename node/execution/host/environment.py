"""Hides environment variables with credentials and addresses from the libraries in a worker.

deltalake fills each missing storage option from the environment, also from a variable without the prefix `AWS_`.
asyncpg reads the variables of libpq. Neither can be told not to.

The node's secrets are hidden too. A task's code could print them, and its log masks only the secrets that it names.
"""

import os
import re

from node.execution.host.secrets import VARIABLE_PREFIX

_READ_BY_LIBRARIES = re.compile(
    r"(AWS|AZURE|MSI|IDENTITY|FABRIC)_.*|PG(PASS|HOST|PORT|USER|DATABASE|SERVICE|SSL|GSS|KRB|TARGET|OPTIONS).*"
    r"|(SESSION_|BEARER_|SAS_)?TOKEN|(SECRET_)?ACCESS_KEY(_ID)?|(ACCOUNT|MASTER|SAS)_KEY|ENDPOINT(_URL)?|PROXY_URL"
    r"|(CLIENT|TENANT|AUTHORITY|OBJECT)_(ID|SECRET|HOST)|FEDERATED_TOKEN_FILE|USE_(EMULATOR|AZURE_CLI)",
    re.IGNORECASE,
)
_NO_DEFAULTS = {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
}
"""Without these, the AWS library in deltalake reads `~/.aws` and asks the metadata service of the host."""
_original: dict[str, str] = {}


def hide_credential_variables() -> None:
    """Remove the node's secrets and the libraries' credentials from the environment. Call it before threads start."""
    _original.update(os.environ)
    for name in _original:
        if name.startswith(VARIABLE_PREFIX) or _READ_BY_LIBRARIES.fullmatch(name):
            del os.environ[name]
    os.environ.update(_NO_DEFAULTS)


def read_original_variables() -> dict[str, str]:
    """Return the environment with which the process was started."""
    return dict(_original or os.environ)

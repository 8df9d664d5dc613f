"""Fetches the temporary keys of an AWS identity, and signs requests with keys."""

import importlib.util
import math
import sys
from collections.abc import Mapping
from datetime import datetime
from typing import Annotated

import msgspec

from collect_node._plugin.context import AwsKeys
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node.plugin import Permanent, Retryable
from plugins.shared.credentials.commands import SecretCommand
from plugins.shared.credentials.renewal import Issued

HOST_ROLE = "host"
"""In place of the ARN of a role: the identity that botocore's default chain finds on this host."""
_LAUNCHER = (sys.executable, "-P", "-m", "collect_node.launcher", "plugins.shared.credentials.aws_process")


class _ProcessOutput(msgspec.Struct, rename="pascal"):
    """What a `credential_process` of the AWS CLI prints. Only `aws_process` is asked for the last two fields."""

    access_key_id: str = ""
    secret_access_key: str = ""
    session_token: str | None = None
    expiration: Annotated[datetime, msgspec.Meta(tz=True)] | None = None
    error: str = ""
    temporary: bool = False

    def issue_keys(self) -> tuple[AwsKeys, Issued]:
        keys = AwsKeys(self.access_key_id, self.secret_access_key, self.session_token or "")
        expires_at = self.expiration.timestamp() if self.expiration else math.inf
        return keys, Issued((keys.secret_key, keys.session_token), expires_at)


def _run_key_command(command: SecretCommand) -> _ProcessOutput | None:
    try:
        return msgspec.json.decode(command.read_output(), type=_ProcessOutput)
    except msgspec.DecodeError:
        return None


def issue_command_keys(command: SecretCommand) -> tuple[AwsKeys, Issued]:
    """Run a command that prints keys as a `credential_process` does. Raises CollectError."""
    output = _run_key_command(command)
    if output is None or not (output.access_key_id and output.secret_access_key):
        raise command.build_error("must print JSON with AccessKeyId and SecretAccessKey, as a credential_process does")
    return output.issue_keys()


def _ask_botocore(label: str, environment: Mapping[str, str], *arguments: str) -> _ProcessOutput:
    command = SecretCommand(label, (*_LAUNCHER, *arguments), environment)
    if (output := _run_key_command(command)) is None:
        raise command.build_error("has printed no keys")
    if output.error:
        error_type = Retryable if output.temporary else Permanent
        raise error_type(f"{label}: {output.error}", code="role")
    return output


def issue_role_keys(
    label: str, environment: Mapping[str, str], *, role: str, external_id: str, session_name: str
) -> tuple[AwsKeys, Issued]:
    """Fetch the keys of a role, or of `HOST_ROLE`. Raises CollectError."""
    if importlib.util.find_spec("botocore") is None:
        raise Permanent(
            f"{label}: a role needs the package botocore; run pip install '.[s3]' in the clone of collect-node",
            code="role",
            fault=LOCAL_FAULT,
        )
    output = _ask_botocore(label, environment, *(() if role == HOST_ROLE else (role, external_id, session_name)))
    if not output.access_key_id:  # also if the metadata service was slow
        raise Retryable(
            f"{label}: this host has no AWS identity; "
            "give it an instance profile, a task role or a service account, or set AWS_PROFILE for the node",
            code="role",
        )
    return output.issue_keys()


class CallerIdentity:
    """The identity of the user who runs a command. If there is none, requests are anonymous."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self._has_keys = False

    def issue_keys(self) -> tuple[AwsKeys, Issued]:
        """Fetch the keys. Raises CollectError, also if keys that were found once are gone."""
        label = "your AWS credentials"
        is_installed = importlib.util.find_spec("botocore") is not None
        output = _ask_botocore(label, self._environment) if is_installed else _ProcessOutput()
        if self._has_keys and not output.access_key_id:
            raise Retryable(f"{label} are no longer found; check `aws sts get-caller-identity`", code="role")
        self._has_keys = bool(output.access_key_id)
        return output.issue_keys()


def sign_request(keys: AwsKeys, scope: tuple[str, str], *, method: str, url: str, body: str) -> dict[str, str]:
    """Return the headers of Signature Version 4. `scope`: the signing name of the service, and the region."""
    from botocore.auth import SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    request = AWSRequest(method=method, url=url, data=body.encode())
    signer = SigV4Auth(Credentials(keys.access_key, keys.secret_key, keys.session_token or None), *scope)
    request.headers["X-Amz-Content-SHA256"] = signer.payload(request)
    signer.add_auth(request)
    return dict(request.headers.items())

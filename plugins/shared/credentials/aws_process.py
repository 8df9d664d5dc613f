"""Prints the AWS keys of this host, or those of a role that it assumes. Arguments: [ROLE_ARN EXTERNAL_ID SESSION_NAME].

botocore takes its settings from the environment, which a worker hides from all libraries. So it runs in a process of
its own. The output is that of a `credential_process` of the AWS CLI, `{}` if the host has no identity, or `Error` with
`Temporary`.
"""

import json
import os
import sys
from typing import Any

STS_TIMEOUT = 10
"""Seconds for one request. With three attempts, the process ends before it is killed."""
_TEMPORARY_CODES = ("Throttling", "ThrottlingException", "RequestLimitExceeded", "IDPCommunicationError")


def find_keys(role: str = "", external_id: str = "", session_name: str = "") -> dict[str, Any]:
    """Return the keys of this host, or of a role that it assumes. Raises the errors of botocore."""
    from botocore.config import Config
    from botocore.session import Session

    session = Session()
    region = os.environ.get("AWS_REGION") or session.get_config_variable("region")
    session.set_config_variable("region", region or "us-east-1")  # STS needs one, and its keys are valid in others
    retries = {"mode": "standard", "total_max_attempts": 3}
    session.set_default_client_config(Config(connect_timeout=STS_TIMEOUT, read_timeout=STS_TIMEOUT, retries=retries))
    if (credentials := session.get_credentials()) is None:
        return {}
    if role:
        sts = session.create_client("sts")
        condition = {"ExternalId": external_id} if external_id else {}
        keys = sts.assume_role(RoleArn=role, RoleSessionName=session_name, **condition)["Credentials"]
        return {**keys, "Expiration": keys["Expiration"].isoformat()}
    frozen = credentials.get_frozen_credentials()
    expiry = getattr(credentials, "_expiry_time", None)  # `aws configure export-credentials` reads it too
    return {
        "AccessKeyId": frozen.access_key,
        "SecretAccessKey": frozen.secret_key,
        "SessionToken": frozen.token,
        "Expiration": expiry and expiry.isoformat(),
    }


def describe_error(error: Exception) -> dict[str, Any]:
    """Quote only texts that cannot contain a secret. Others may have a line of a file, or the output of a program."""
    from botocore import exceptions

    if isinstance(error, exceptions.ClientError):
        code = error.response.get("Error", {}).get("Code", "")
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        text = f"AWS answers {error.operation_name} with {code}; check the role, its trust policy and the external id"
        return {"Error": text, "Temporary": status >= 500 or code in _TEMPORARY_CODES}
    if isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError):
        return {"Error": "AWS STS cannot be reached; check the network, AWS_REGION and HTTPS_PROXY", "Temporary": True}
    plain = (
        exceptions.ProfileNotFound,
        exceptions.PartialCredentialsError,
        exceptions.InvalidConfigError,
        exceptions.SSOError,
        exceptions.TokenRetrievalError,
        FileNotFoundError,
    )
    reason = str(error) if isinstance(error, plain) else type(error).__name__
    text = f"botocore has failed ({reason}); check the setup with `aws sts get-caller-identity`"
    return {"Error": text, "Temporary": isinstance(error, exceptions.CredentialRetrievalError)}


def main() -> None:
    try:
        answer = find_keys(*sys.argv[1:])
    except Exception as error:  # noqa: BLE001 -- botocore also lets errors of files and parsers through
        answer = describe_error(error)
    json.dump(answer, sys.stdout)

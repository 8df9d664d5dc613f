"""An imitation of AWS: `python -m tests.plugins.shared.credentials.imitation`, in a network namespace of its own.

moto serves S3 and STS, and checks signatures, policies and the external id. This module adds the metadata service, the
credentials endpoint of a container, an Iceberg REST catalog, and a server of an attacker. Each has its own address.
Every request is appended to `requests.jsonl`. A key of the role `brief` expires when two later ones have been issued.
"""

import hashlib
import hmac
import json
import re
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from urllib.parse import quote

from moto import settings
from moto.iam.models import iam_backends
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from moto.s3.models import s3_backends
from moto.sts.models import sts_backends
from werkzeug import Request, Response, run_simple

from tests.plugins.shared.credentials.cloud import ACCOUNT, EXTERNAL_ID, SERVERS, build_arn

IAM = iam_backends[ACCOUNT]["aws"]
STS = sts_backends[ACCOUNT]["aws"]
S3 = s3_backends[ACCOUNT]["aws"]
ROLES = ("host", "container", "pod", "writer", "brief", "vended")
_lock = threading.Lock()
_tables: dict[str, Any] = {}


def create_roles() -> None:
    def build_policy(**statement: Any) -> str:
        return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]})

    S3.create_bucket("lake", "us-east-1")
    for name in ROLES:
        condition = {"Condition": {"StringEquals": {"sts:ExternalId": EXTERNAL_ID}}} if name == "writer" else {}
        trust = build_policy(Action="sts:AssumeRole", Principal={"AWS": "*"}, **condition)
        IAM.create_role(name, trust, "/", None, "", [], "3600")
        actions = ["s3:*", "sts:AssumeRole"] if name == "host" else ["s3:*"]
        IAM.put_role_policy(name, "own", build_policy(Action=actions, Resource="*"))


def issue_keys(role: str) -> Any:
    return STS.assume_role("us-east-1", "imitation", build_arn(role), "", 3600, "")


def answer_json(document: Any, status: int = 200) -> Response:
    return Response(json.dumps(document), status, content_type="application/json")


def describe_keys(role: str) -> Response:
    keys = issue_keys(role)
    names = {"AccessKeyId": keys.access_key_id, "SecretAccessKey": keys.secret_access_key, "Token": keys.session_token}
    return answer_json({"Code": "Success", **names, "Expiration": f"{keys.expiration:%Y-%m-%dT%H:%M:%SZ}"})


def serve_metadata(request: Request) -> Response:
    """Version 2 of the instance metadata service."""
    if (request.method, request.path) == ("PUT", "/latest/api/token"):
        return Response("session")
    if request.headers.get("X-Aws-Ec2-Metadata-Token") != "session":
        return Response(status=401)
    return describe_keys("host") if request.path.endswith("/host") else Response("host")


def find_keys(request: Request) -> Any:
    match = re.search(r"Credential=(\w+)", request.headers.get("Authorization", ""))
    return match and next((keys for keys in STS.assumed_roles if keys.access_key_id == match[1]), None)


def has_valid_signature(request: Request) -> bool:
    """Signature Version 4, written from its specification, because the product signs with botocore."""
    pattern = r"AWS4-HMAC-SHA256 Credential=\w+/(\d{8}/us-east-1/glue/aws4_request), SignedHeaders=(.+), Signature=(.+)"
    match = re.fullmatch(pattern, request.headers.get("Authorization", ""))
    if not (match and (keys := find_keys(request)) and request.headers["X-Amz-Security-Token"] == keys.session_token):
        return False
    scope, names, signature = match.groups()
    path, _, query = request.environ["RAW_URI"].partition("?")
    headers = "".join(f"{name}:{request.headers[name]}\n" for name in names.split(";"))
    parts = [request.method, quote(path), query, headers, names, hashlib.sha256(request.get_data()).hexdigest()]
    digest = hashlib.sha256("\n".join(parts).encode()).hexdigest()
    key = f"AWS4{keys.secret_access_key}".encode()
    for text in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{request.headers['X-Amz-Date']}\n{scope}\n{digest}"):
        key = hmac.digest(key, text.encode(), "sha256")
    return key.hex() == signature


def serve_catalog(request: Request) -> Response:
    """A catalog in memory. pyiceberg applies the updates and checks the requirements."""
    from pyiceberg.partitioning import PartitionSpec
    from pyiceberg.schema import Schema
    from pyiceberg.table import CommitTableRequest
    from pyiceberg.table.metadata import new_table_metadata
    from pyiceberg.table.sorting import UNSORTED_SORT_ORDER
    from pyiceberg.table.update import update_table_metadata

    if not has_valid_signature(request):
        return answer_json({"message": "The signature does not match"}, 403)
    if request.path == "/v1/config":
        return answer_json({"defaults": {}, "overrides": {"prefix": "arn%3Aaws%3Aglue%2Fcatalog"}})
    if "/tables" not in request.path:
        return answer_json({})
    body = request.get_json() if request.method == "POST" else {}
    name = body.get("name") or request.path.rpartition("/")[2]
    metadata = _tables.get(name)
    if "name" in body:
        if metadata is not None:
            return answer_json({}, 409)
        layout = Schema.model_validate(body["schema"]), PartitionSpec(), UNSORTED_SORT_ORDER
        metadata = new_table_metadata(*layout, body["location"], body.get("properties", {}))
    elif metadata is None:
        return answer_json({}, 404)
    elif body:
        commit = CommitTableRequest.model_validate(body)
        for requirement in commit.requirements:
            requirement.validate(metadata)
        metadata = update_table_metadata(metadata, commit.updates)
    if not body.get("stage-create"):
        _tables[name] = metadata
    answer: dict[str, Any] = {"metadata": json.loads(metadata.model_dump_json())}
    if request.headers.get("X-Iceberg-Access-Delegation") == "vended-credentials":
        keys = issue_keys("vended")
        config = {"s3.access-key-id": keys.access_key_id, "s3.secret-access-key": keys.secret_access_key}
        config["s3.session-token"] = keys.session_token
        answer["storage-credentials"] = [{"prefix": metadata.location, "config": config}]
    return answer_json(answer)


def serve_control(request: Request) -> Response:
    """Write the bucket into the folder `bucket`, and answer with all secrets that were issued."""
    for name, file in S3.get_bucket("lake").keys.items():
        if name.startswith(request.args.get("prefix", "")):
            Path("bucket", name).parent.mkdir(parents=True, exist_ok=True)
            Path("bucket", name).write_bytes(file.value)
    return answer_json([text for keys in STS.assumed_roles for text in (keys.secret_access_key, keys.session_token)])


def serve_aws(request: Request, moto: Any) -> Response:
    if keys := find_keys(request):
        issued = [other for other in STS.assumed_roles if other.role_arn == build_arn("brief")]
        if keys in issued[:-2]:
            return Response("<Error><Code>ExpiredToken</Code><Message>It has expired.</Message></Error>", 400)
    elif "Authorization" not in request.headers:
        if request.form.get("WebIdentityToken") != "token-of-the-pod":
            return Response("<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>", 403)
        keys = issue_keys("pod")  # moto would ask for a signature, which this request does not have
        fields = f"<AccessKeyId>{keys.access_key_id}</AccessKeyId><SessionToken>{keys.session_token}</SessionToken>"
        fields += f"<SecretAccessKey>{keys.secret_access_key}</SecretAccessKey>"
        fields += f"<Expiration>{keys.expiration:%Y-%m-%dT%H:%M:%SZ}</Expiration>"
        tag = "AssumeRoleWithWebIdentityResult"
        return Response(f"<Response><{tag}><Credentials>{fields}</Credentials></{tag}></Response>")
    return Response.from_app(moto, request.environ, buffered=True)


def main() -> None:
    create_roles()
    settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
    moto = DomainDispatcherApplication(create_backend_app)
    handlers = {
        "aws": lambda request: serve_aws(request, moto),
        "metadata": serve_metadata,
        "container": lambda _: describe_keys("container"),
        "catalog": serve_catalog,
        "attacker": lambda _: answer_json({}, 404),
        "control": serve_control,
    }

    def dispatch(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        request = Request(environ)
        server = next(name for name, url in SERVERS.items() if url == f"http://{request.host}")
        with _lock, Path("requests.jsonl").open("a") as log:
            keys = find_keys(request)
            response = handlers[server](request)
            entry = {
                "server": server,
                "path": request.path,
                "status": response.status_code,
                "key": keys.access_key_id if keys else request.headers.get("Authorization", ""),
                "role": keys.role_arn.rpartition("/")[2] if keys else "",
            }
            log.write(json.dumps(entry) + "\n")
        return response(environ, start_response)

    run_simple("0.0.0.0", 80, dispatch, threaded=True)


if __name__ == "__main__":
    main()

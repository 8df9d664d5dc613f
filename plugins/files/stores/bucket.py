"""Connects to a bucket of S3, Azure Blob Storage or Google Cloud Storage, and reads source files from it."""

import contextlib
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import IO, TYPE_CHECKING, Annotated, Any, ClassVar, Literal
from urllib.parse import urlsplit

import msgspec

from collect_node._plugin.context import AwsKeys, RenewedSecret
from collect_node._plugin.faults import Fault
from collect_node._plugin.hosts import parse_hosts
from collect_node._plugin.options import InvalidOption, MaybeSecret, Secret, about
from collect_node._plugin.remedies import Phrase, Remedy, format_remedy
from collect_node._plugin.tree import get_fixed_prefix, is_pattern, matches_pattern
from collect_node.plugin import CollectError, Permanent, PluginContext, Retryable
from plugins.files.stores.clouds import Azure, Gcs, check_endpoint
from plugins.files.stores.inputs import (
    FileLocation,
    StoredFile,
    build_file_changed_error,
    build_missing_file_error,
    suggest_similar_name,
)
from plugins.files.stores.ranged import open_range_reader
from plugins.shared.network.net import NetworkRules, explain_certificate_error, resolve_host

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig, S3Store

REQUEST_TIMEOUT = timedelta(seconds=60)
"""How long one request may take, and for how long a failed request is repeated."""
_DEFAULT_REGION = "us-east-1"
_WRONG_REGION_CODES = ("AuthorizationHeaderMalformed", "PermanentRedirect", "IllegalLocationConstraintException")
_EXPIRED_CODES = ("ExpiredToken", "TokenRefreshRequired")
_PATH_STYLE_CODES = ("SecondLevelDomainForbidden", "PathStyleDomainForbidden")
_TRANSIENT_STATUSES = ("408", "429")
_VIRTUAL_HOSTED_SERVICE = re.compile(
    r"(s3\.)?oss-[a-z0-9-]+\.aliyuncs\.com|[a-z0-9-]+\.oss\.aliyuncs\.com"
    r"|cos(-internal)?\.[a-z0-9-]+\.(myqcloud\.com|tencentcos\.cn)"
)
"""The endpoints of Alibaba Cloud OSS and Tencent Cloud COS, which refuse the name of a bucket in the path."""
_HOST_LABELS = re.compile(r"[a-z0-9][a-z0-9-]*(\.[a-z0-9][a-z0-9-]*)*")
_ERROR_BODY = re.compile(r"<Code>(?P<code>\w+)</Code>\s*<Message>(?P<message>[^<\n]*)", re.DOTALL)
_STATUS = re.compile(r"(?:status |\()code: (?P<status>\d+)")


class S3(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to reach the bucket, if `path` has the form `s3://bucket/folder`."""

    endpoint: Annotated[str, about("The URL of the store, if it is not Amazon's.", "https://s3.example.org")] = ""
    region: Annotated[str, about("The region of the bucket.", "eu-central-1")] = _DEFAULT_REGION
    access_key: Annotated[
        MaybeSecret, about("The id of the access key. Without it or a role, the bucket must be public.", "AKIA0123")
    ] = ""
    secret_key: Annotated[Secret, about("The secret access key.", {"secret": "S3_KEY"})] = ""
    session_token: Annotated[Secret, about("The session token of a temporary key.", {"secret": "S3_TOKEN"})] = ""
    addressing_style: Annotated[
        Literal["auto", "path", "virtual"],
        about(
            "Where a request names the bucket: in the `path`, or in the host name (`virtual`). `auto` is `virtual` for "
            "Alibaba Cloud OSS and Tencent Cloud COS, and `path` for other stores.",
            "virtual",
        ),
    ] = "auto"

    noun: ClassVar[str] = "bucket"
    delete_batch: ClassVar[int] = 1000
    login_remedy: ClassVar[Remedy] = (
        "check ",
        Phrase("s3-keys", "access_key and secret_key in the table s3"),
        ", and what that key may do",
    )

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[\w-]*", self.region, re.ASCII):
            raise InvalidOption("region", "is not the name of a region", allowed="a name such as eu-central-1")
        check_endpoint(self.url, "https://s3.example.org")
        if bool(self.access_key) != bool(self.secret_key):
            missing = "secret_key" if self.access_key else "access_key"
            raise InvalidOption(missing, "is missing; a key has two parts")

    @property
    def url(self) -> str:
        return self.endpoint or f"https://s3.{self.region}.amazonaws.com"

    @property
    def request_url(self) -> str:
        """The URL with which all requests begin."""
        return self.url

    def resolve_bucket(self, path: str) -> "S3":
        """Return the options for the bucket of a path, in the style that its store needs. Raises InvalidOption."""
        bucket = path.partition("://")[2].partition("/")[0]
        url = urlsplit(self.url)
        host = url.hostname or ""
        # The consoles of both services also show an endpoint that begins with the bucket.
        hosts = (host, host.removeprefix(f"{bucket}."))
        service = next(filter(_VIRTUAL_HOSTED_SERVICE.fullmatch, hosts), None)
        if self.addressing_style == "path" or (self.addressing_style == "auto" and not service):
            return self

        remedy = 'set addressing_style = "path" in the table s3'
        if not _HOST_LABELS.fullmatch(bucket):
            raise InvalidOption("path", "names a bucket that cannot be a part of a host name", remedy=remedy)
        if re.fullmatch(r"[\d.]+|.*:.*", host):
            raise InvalidOption("s3/endpoint", "is an IP address, so it cannot name a bucket", remedy=remedy)
        authority = f"{bucket}.{service or host}" + (f":{url.port}" if url.port else "")
        bucket_url = url._replace(netloc=authority).geturl().rstrip("/")
        return _VirtualHostedS3(**msgspec.structs.asdict(self), bucket_url=bucket_url)

    @property
    def fixed_keys(self) -> AwsKeys:
        return AwsKeys(self.access_key, self.secret_key, self.session_token)

    def create_client(self, name: str, role: RenewedSecret[AwsKeys] | None = None, **settings: Any) -> "S3Store":
        """`role` takes the place of the keys. Without either, the client signs nothing and looks for no identity."""
        from obstore.store import S3Store

        def provide_keys() -> dict[str, Any]:
            keys = role.read() if role else self.fixed_keys
            return {
                "access_key_id": keys.access_key,
                "secret_access_key": keys.secret_key,
                "token": keys.session_token or None,
                "expires_at": role and datetime.fromtimestamp(role.due_at, UTC),
            }

        # use a provider, or AWS_SESSION_TOKEN from the node's environment would be sent too
        is_signed = role or self.access_key
        keys: dict[str, Any] = {"credential_provider": provide_keys} if is_signed else {"skip_signature": True}
        url = self.request_url
        keys["aws_endpoint_url_s3"] = url  # the variable of this name overrides `endpoint`
        keys["virtual_hosted_style_request"] = isinstance(self, _VirtualHostedS3)
        return S3Store(name, endpoint=url, region=self.region, **settings, **keys)


class _VirtualHostedS3(S3, kw_only=True):
    """The options for a bucket that has a host name of its own. Secrets and connections still belong to `url`."""

    bucket_url: str

    @property
    def request_url(self) -> str:
        return self.bucket_url


BucketOptions = S3 | Azure | Gcs


async def find_role(context: PluginContext, options: BucketOptions) -> RenewedSecret[AwsKeys] | None:
    """Return the identity of a bucket without keys; None if it is anonymous. Raises CollectError."""
    role = context.internal.aws_keys
    if role is None or not isinstance(options, S3) or options.access_key:
        return None
    return role if (await role.fetch()).access_key else None


async def check_network(context: PluginContext, options: BucketOptions) -> str:
    """Return the URL through which all requests must go. Raises Permanent if the node may not connect to the store.

    That is the proxy of `[network]`, or else the checked IP address of a store without TLS. With TLS it returns "":
    obstore cannot connect to an address separately from the host name, and the certificate authenticates the server.
    """
    from yarl import URL

    if isinstance(options, Azure):
        options.check_credentials()
    url = URL(options.url)
    (host,) = parse_hosts(options.url)
    network = context.network
    if isinstance(network, NetworkRules):
        proxy = network.get_endpoint_rules(host, url.port or 0).find_proxy(host)
        if proxy:
            return proxy

    if url.scheme == "http":
        return str(url.origin().with_host(await resolve_host(network, host, url.port or 80)))
    if network is not None:
        if isinstance(options, S3):  # obstore connects to the host of the bucket, which may have another address
            (host,) = parse_hosts(options.request_url)
        await network.check_host(host, url.port or 443)
    return ""


def _pin_to_endpoint(url: str, gateway: str) -> "ClientConfig":
    """Build client options that keep all requests at this store. `gateway`: the result of `check_network`.

    obstore follows every redirect, even to a refused address, and has no option to stop that. So the store becomes the
    proxy for all other hosts. With a proxy of its own, obstore also ignores those in the environment.
    """
    from yarl import URL

    (host,) = parse_hosts(url)
    plain = urlsplit(url).scheme == "http"
    # An exclusion also covers the names below the host. Only TLS proves that they belong to the store.
    return {
        "allow_http": plain,
        "proxy_url": gateway or str(URL(url).origin().with_host(host)),
        "proxy_excludes": "" if plain or gateway else host,
    }


@contextlib.contextmanager
def _explain_missing_certificates(where: str) -> Iterator[None]:
    """obstore creates no client on a host without trusted certificates, even for a store without TLS."""
    from obstore.exceptions import GenericError

    try:
        yield
    except GenericError as error:
        if "No CA certificates" not in str(error):
            raise
        raise Permanent(
            f"{where}: this host has no trusted certificates; "
            "install the package ca-certificates, or set SSL_CERT_FILE to a PEM file",
            code="tls",
        ) from None


class Bucket:
    """A connection. `name`: the bucket. `base`: its URL. `path`: what follows. `store`: the client of obstore.

    `role`: the result of `find_role`.
    """

    copies_later = False
    """Whether the store may answer a request to copy an object before it has made the copy."""
    delete_batch = 1000
    """The most objects that one request deletes."""

    def __init__(
        self, path: str, options: BucketOptions, gateway: str, role: RenewedSecret[AwsKeys] | None = None
    ) -> None:
        scheme, _, rest = path.partition("://")
        authority, _, self.path = rest.partition("/")
        self.name = authority.partition("@")[0]
        self.base = f"{scheme}://{authority}/"

        self._where = f"{options.noun} {self.name!r} at {options.url}"
        self._options = options
        self._role = role
        self.copies_later = isinstance(options, Azure)
        self.delete_batch = options.delete_batch

        with _explain_missing_certificates(self._where):
            self.store = options.create_client(
                self.name,
                **({"role": role} if role else {}),
                client_options={
                    **_pin_to_endpoint(options.url, gateway),
                    "timeout": REQUEST_TIMEOUT,
                    "connect_timeout": timedelta(seconds=10),
                },
                retry_config={"max_retries": 4, "retry_timeout": REQUEST_TIMEOUT},
            )

    def open_object(self, meta: "ObjectMeta") -> IO[bytes]:
        """Open an object for reading. If the object is replaced, reading raises Permanent."""

        def read_range(start: int, end: int) -> bytes:
            with self.translate_errors():
                response = self.store.get(meta["path"], options={"range": (start, end), "if_match": meta["e_tag"]})
                return bytes(response.bytes())

        return open_range_reader(meta["size"], read_range)

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turn the errors of the store into plugin errors, except FileNotFoundError and AlreadyExistsError."""
        from obstore.exceptions import AlreadyExistsError, BaseError

        if self._role is not None:
            self._role.read()  # obstore would hide the cause if the renewal failed inside of it
        try:
            yield
        except AlreadyExistsError:
            raise
        except (BaseError, FileNotFoundError) as error:
            text, _, details = str(error).partition("Debug source")
            if problem := explain_certificate_error(self._where, details) or self._parse_error(text):
                raise problem from None
            raise

    def _parse_error(self, text: str) -> CollectError | None:
        """Parse an error of obstore, which quotes the server's response. Returns None if there is no such object."""
        match = _STATUS.search(text)
        body = _ERROR_BODY.search(text)
        status = match["status"] if match else ""
        code, message = (body["code"], body["message"].strip()) if body else ("", "")

        if code in ("NoSuchBucket", "ContainerNotFound"):
            return Permanent(
                f"{self._where}: there is no such {self._options.noun}; check its name and the endpoint", code="bucket"
            )
        if isinstance(self._options, S3) and (code in _WRONG_REGION_CODES or "configured region" in text):
            region = f"the bucket is not in the region {self._options.region!r}"
            return Permanent(
                f"{self._where}: {region}", remedy=Phrase("s3-region", "set the region in the table s3"), code="bucket"
            )
        if code in _PATH_STYLE_CODES:
            remedy = 'set addressing_style = "virtual" in the table s3'
            return Permanent(f"{self._where}: the store wants the bucket in the host name; {remedy}", code="bucket")
        if status == "412":  # the ETag of `open_object` no longer matches
            return build_file_changed_error(self._where, "a file has changed")

        # The answer to a HEAD request has no body that could name the reason.
        if self._role is not None and (code in _EXPIRED_CODES or (status == "400" and not code)):
            self._role.discard()
            return Retryable(f"{self._where}: the temporary keys seem to have expired", code="expired")

        if status in ("401", "403"):
            detail = f" ({message})" if message else ""
            remedy = format_remedy(self._options.login_remedy)
            if self._role is not None:
                self._role.discard()
                remedy = "check what the role may do in this bucket"
            # A policy may admit only some addresses. Wrong keys have other codes.
            fault = Fault(may_be_local=code in ("AccessDenied", "AuthorizationFailure"))
            return Permanent(f"{self._where}: access is refused{detail}; {remedy}", code="access", fault=fault)

        if status and status != "404":
            error_type = Retryable if status >= "500" or status in _TRANSIENT_STATUSES else Permanent
            return error_type(f"{self._where}: the store answers {status} {message}".rstrip(), code="store")
        unreachable = f"{self._where}: cannot be reached; check the endpoint"
        return None if status else Retryable(unreachable, code="unreachable")


def build_storage_options(
    options: S3 | Azure, gateway: str, role: RenewedSecret[AwsKeys] | None = None
) -> dict[str, str]:
    """Return the options for a library that has its own copy of obstore's client, as deltalake does.

    They have the present keys of `role`, so build them again for each use, in a thread.
    """
    if isinstance(options, S3):
        place = {"aws_endpoint_url": options.request_url, "aws_region": options.region}
        place["aws_virtual_hosted_style_request"] = "true" if isinstance(options, _VirtualHostedS3) else "false"
        present = role.read() if role else options.fixed_keys
        keys = {"aws_access_key_id": present.access_key, "aws_secret_access_key": present.secret_key}
        keys["aws_session_token"] = present.session_token
    else:
        place = {"azure_storage_endpoint": options.url, "azure_storage_account_name": options.account or "account"}
        keys = {"azure_storage_account_key": options.account_key, "sas_token": options.sas_token.rpartition("?")[2]}
    signing = keys if any(keys.values()) else {"skip_signature": "true"}
    settings = {**place, **signing, **_pin_to_endpoint(options.url, gateway)}
    return {name: str(value) for name, value in settings.items() if value}


class BucketFiles(FileLocation):
    """The objects of a path such as `s3://bucket/sales/*.csv`."""

    def __init__(
        self, path: str, options: BucketOptions, gateway: str = "", role: RenewedSecret[AwsKeys] | None = None
    ) -> None:
        self._path = path
        self._bucket = Bucket(path, options, gateway, role)
        self._pattern = self._bucket.path
        self._prefix = get_fixed_prefix(self._pattern)

    def list_files(self) -> list[StoredFile]:
        if is_pattern(self._pattern):
            if files := self._list_matching_objects():
                return files
        elif self._pattern and (file := self.find_file(self._path)):
            return [file]
        with self._bucket.translate_errors():
            siblings = next(iter(self._bucket.store.list(self._prefix, chunk_size=1000)), [])
        hint = suggest_similar_name(self._pattern, (meta["path"] for meta in siblings))
        raise build_missing_file_error(self._path, hint, awaits_files=is_pattern(self._pattern))  # it has no folders

    def list_names(self, limit: int) -> list[str]:
        with self._bucket.translate_errors():
            page = next(iter(self._bucket.store.list(self._prefix or None, chunk_size=limit)), [])
        return [meta["path"].removeprefix(self._prefix) for meta in page]

    def _list_matching_objects(self) -> list[StoredFile]:
        with self._bucket.translate_errors():
            metas = [meta for page in self._bucket.store.list(self._prefix, chunk_size=1000) for meta in page]
        exact = [meta for meta in metas if meta["path"] == self._pattern]
        matching = exact or [meta for meta in metas if matches_pattern(meta["path"], self._pattern)]
        return [self._describe_object(meta) for meta in matching]

    def find_file(self, name: str) -> StoredFile | None:
        path = name.removeprefix(self._bucket.base)
        with contextlib.suppress(FileNotFoundError), self._bucket.translate_errors():
            return self._describe_object(self._bucket.store.head(path))
        return None

    def _describe_object(self, meta: "ObjectMeta") -> StoredFile:
        changed = meta["last_modified"].timestamp()
        return StoredFile(
            name=self._bucket.base + meta["path"],
            label=meta["path"].removeprefix(self._prefix),
            size=meta["size"],
            version=meta["e_tag"] or str(changed),
            modified_at=changed,
            open=lambda: self._bucket.open_object(meta),
        )

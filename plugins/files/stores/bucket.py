"""Reads source files from S3 and S3-compatible stores. Needs the extra `s3`."""

import contextlib
import re
from collections.abc import Iterator
from datetime import timedelta
from typing import IO, TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import msgspec

from collect_node.plugin import CollectError, Permanent, PluginContext, Retryable
from collect_node.plugin.hosts import parse_hosts
from collect_node.plugin.options import InvalidOption, MaybeSecret, Secret, about, check_url
from collect_node.plugin.tree import get_fixed_prefix, is_pattern, matches_pattern
from plugins.files.stores.inputs import File, near
from plugins.files.stores.ranged import ranged
from plugins.net import address_of, certificate_error

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig

SCHEME = "s3://"
TIMEOUT = timedelta(seconds=60)
"""How long one request may take, and for how long a failed request is repeated."""
_REGION = "us-east-1"
_ELSEWHERE = ("AuthorizationHeaderMalformed", "PermanentRedirect", "IllegalLocationConstraintException")
_ANSWER = re.compile(r"<Code>(?P<code>\w+)</Code>\s*<Message>(?P<message>[^<]*)", re.DOTALL)
_STATUS = re.compile(r"status code: (?P<status>\d+)")


class S3(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to reach the bucket, if `path` has the form `s3://bucket/folder`."""

    endpoint: Annotated[str, about("The URL of the store, if it is not Amazon's.", "https://s3.example.org")] = ""
    region: Annotated[str, about("The region of the bucket.", "eu-central-1")] = _REGION
    access_key: Annotated[
        MaybeSecret, about("The id of the access key. Without one the bucket must be public.", "AKIA0123")
    ] = ""
    secret_key: Annotated[Secret, about("The secret access key.", {"secret": "S3_KEY"})] = ""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[\w-]*", self.region, re.ASCII):
            raise InvalidOption("region", "is not the name of a region", allowed="a name such as eu-central-1")
        parts = check_url("endpoint", self.url, ("http", "https"), "https://s3.example.org")
        if parts.query or parts.fragment or parts.username:
            raise InvalidOption("endpoint", "must be a URL like https://s3.example.org, without a user or a query")
        if bool(self.access_key) != bool(self.secret_key):
            missing = "secret_key" if self.access_key else "access_key"
            raise InvalidOption(missing, "is missing; a key has two parts")

    @property
    def url(self) -> str:
        return self.endpoint or f"https://s3.{self.region}.amazonaws.com"


async def check_network(context: PluginContext, options: S3) -> str:
    """The checked address of a store without TLS. Raises Permanent if the node may not connect to the store.

    With TLS it returns "": obstore cannot connect to an address separately from the host name, and the certificate
    authenticates the server.
    """
    parts, (host,) = urlsplit(options.url), parse_hosts(options.url)
    if parts.scheme == "http":
        return await address_of(context.network, host, parts.port or 80)
    if context.network is not None:
        await context.network.check_host(host, parts.port or 443)
    return ""


def _only(url: str, address: str) -> "ClientConfig":
    """Options that keep all requests at this store.

    obstore follows every redirect, even to a refused address, and has no option to stop that. So the store becomes the
    proxy for all other hosts. A proxy from the environment stays, and must guard the network itself.
    """
    from urllib.request import getproxies, proxy_bypass

    from yarl import URL

    parts, (host,) = urlsplit(url), parse_hosts(url)
    plain = parts.scheme == "http"
    if getproxies().keys() & {parts.scheme, "all"} and not proxy_bypass(host):
        return {"allow_http": plain}
    # An exclusion also covers the names below the host. Only TLS proves that they belong to the store.
    return {
        "allow_http": plain,
        "proxy_url": str(URL(url).origin().with_host(address or host)),
        "proxy_excludes": "" if plain else host,
    }


class Bucket:
    """A connection. `name`: the bucket. `store`: the client of obstore."""

    def __init__(self, path: str, options: S3, address: str) -> None:
        from obstore.store import S3Store

        self.name, _, self.path = path.removeprefix(SCHEME).partition("/")
        self._options = options
        keys: dict[str, Any] = {"skip_signature": True}
        if options.access_key:
            # use a provider, or AWS_SESSION_TOKEN from the node's environment would be sent too
            found = {
                "access_key_id": options.access_key,
                "secret_access_key": options.secret_key,
                "token": None,
                "expires_at": None,
            }
            keys = {"credential_provider": lambda: found}
        keys["aws_endpoint_url_s3"] = options.url  # the variable of this name overrides `endpoint`
        self.store = S3Store(
            self.name,
            endpoint=options.url,
            region=options.region,
            client_options={
                **_only(options.url, address),
                "timeout": TIMEOUT,
                "connect_timeout": timedelta(seconds=10),
            },
            retry_config={"max_retries": 4, "retry_timeout": TIMEOUT},
            **keys,
        )

    def open(self, meta: "ObjectMeta") -> IO[bytes]:
        """The content of an object. If the object is replaced, reading raises Permanent."""

        def read(start: int, end: int) -> bytes:
            with self.errors():
                found = self.store.get(meta["path"], options={"range": (start, end), "if_match": meta["e_tag"]})
                return bytes(found.bytes())

        return ranged(meta["size"], read)

    @contextlib.contextmanager
    def errors(self) -> Iterator[None]:
        """Turn the errors of the store into plugin errors, except FileNotFoundError and AlreadyExistsError."""
        from obstore.exceptions import AlreadyExistsError, BaseError

        try:
            yield
        except AlreadyExistsError:
            raise
        except (BaseError, FileNotFoundError) as error:
            text, _, details = str(error).partition("Debug source")
            problem = certificate_error(f"bucket {self.name!r} at {self._options.url}", details) or self._problem(text)
            if problem is None:
                raise
            raise problem from None

    def _problem(self, text: str) -> CollectError | None:
        """`text`: from obstore, with the server's answer in it. None: there is no such object."""
        where = f"bucket {self.name!r} at {self._options.url}"
        match, answer = _STATUS.search(text), _ANSWER.search(text)
        status = match["status"] if match else ""
        code, message = (answer["code"], answer["message"].strip()) if answer else ("", "")
        if code == "NoSuchBucket":
            return Permanent(f"{where}: there is no such bucket; check its name and the endpoint", code="bucket")
        if code in _ELSEWHERE or "configured region" in text:
            region = f"the bucket is not in the region {self._options.region!r}"
            return Permanent(f"{where}: {region}; set the region in the table s3", code="bucket")
        if status == "412":
            return Permanent(f"{where}: a file has changed; submit the task again", code="source-changed")
        if status in ("401", "403"):
            remedy = "check access_key and secret_key in the table s3, and what that key may do"
            said = f" ({message})" if message else ""
            return Permanent(f"{where}: access is refused{said}; {remedy}", code="access")
        if status and status != "404":
            said = f"{where}: the store answers {status} {message}".rstrip()
            return (Retryable if status >= "500" else Permanent)(said, code="store")
        return None if status else Retryable(f"{where}: cannot be reached; check the endpoint", code="unreachable")


class BucketFiles:
    """The objects of a path such as `s3://bucket/sales/*.csv`."""

    def __init__(self, path: str, options: S3, address: str = "") -> None:
        self._path, self._bucket = path, Bucket(path, options, address)
        self._pattern = self._bucket.path
        self._fixed = get_fixed_prefix(self._pattern)

    def find(self) -> list[File]:
        if is_pattern(self._pattern):
            found = self._listed()
        else:
            only = self.file(self._path) if self._pattern else None
            found = [] if only is None else [only]
        if not found:
            with self._bucket.errors():
                beside = next(iter(self._bucket.store.list(self._fixed, chunk_size=1000)), [])
            hint = near(self._pattern, (meta["path"] for meta in beside))
            raise Permanent(f"path {self._path!r}: no such file{hint}", code="source-missing")
        return found

    def _listed(self) -> list[File]:
        with self._bucket.errors():
            pages = self._bucket.store.list(self._fixed, chunk_size=1000)
            metas = [meta for page in pages for meta in page]
        exact = [meta for meta in metas if meta["path"] == self._pattern]
        return [self._file(meta) for meta in exact or metas if exact or matches_pattern(meta["path"], self._pattern)]

    def file(self, name: str) -> File | None:
        path = name.removeprefix(f"{SCHEME}{self._bucket.name}/")
        try:
            with self._bucket.errors():
                return self._file(self._bucket.store.head(path))
        except FileNotFoundError:
            return None

    def close(self) -> None:
        """Nothing is open."""

    def _file(self, meta: "ObjectMeta") -> File:
        changed = meta["last_modified"].timestamp()
        return File(
            name=f"{SCHEME}{self._bucket.name}/{meta['path']}",
            label=meta["path"].removeprefix(self._fixed),
            size=meta["size"],
            version=meta["e_tag"] or str(changed),
            changed=changed,
            open=lambda: self._bucket.open(meta),
        )

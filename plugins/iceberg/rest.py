"""Sends the requests for one table to a REST catalog. They go through the node's HTTP session, on its event loop."""

import asyncio
import re
from typing import Any
from urllib.parse import quote, unquote

import msgspec
from yarl import URL

from collect_node._plugin.remedies import Phrase
from collect_node.plugin import Permanent, PluginContext, Retryable
from plugins.files.stores.bucket import S3
from plugins.http.answer import classify_response
from plugins.http.client import HttpClient
from plugins.http.fetch import HttpResponse
from plugins.http.request import HttpRequest
from plugins.http.sign_in import Credentials
from plugins.iceberg.options import IcebergCatalog
from plugins.shared.credentials.aws import sign_request

REQUEST_SECONDS = 60
MAX_METADATA_BYTES = 256 << 20
_AMAZON_HOST = re.compile(r".*\.([a-z]{2}(?:-[a-z]+)+-\d+)\.(?:vpce\.)?(?:amazonaws\.com(?:\.cn)?|api\.aws)")
"""Finds the region in the name of a server."""


class RestSession:
    """Create it on the event loop, and call its methods in threads. `label` names the catalog in messages.

    After `fetch_config`, `table_url` is the URL of the table, and `tables_url` that of all tables of its namespace.
    """

    def __init__(self, context: PluginContext, options: IcebergCatalog, table: str) -> None:
        self._context = context
        self._options = options
        self._client = HttpClient(context, options.auth)
        self._loop = asyncio.get_running_loop()
        *self.namespace, self.name = table.split(".")
        self._namespaces_url = ""
        self.tables_url = ""
        self.table_url = ""
        warehouse = f", warehouse {options.warehouse!r}," if options.warehouse else ""
        self.label = f"the catalog {options.url}{warehouse}"

    def fetch_config(self) -> None:
        """Ask the server for the prefix of the warehouse. It may not send the client to another server."""
        if self.table_url:
            return

        base = f"{str(URL(self._options.url)).rstrip('/')}/v1"
        warehouse = self._options.warehouse
        query = f"?warehouse={quote(warehouse, safe='')}" if warehouse else ""
        response = self.send("GET", f"{base}/config{query}")
        config = response.document
        if not isinstance(config, dict) or "defaults" not in config:
            raise Permanent(f"{self.label} is not an Iceberg REST catalog; check catalog.url", code="catalog")

        config = (config["defaults"] or {}) | (config.get("overrides") or {})
        prefix = quote(config.get("prefix", ""), safe="/%")
        namespace = unquote(config.get("namespace-separator", "%1F")).join(self.namespace)
        self._namespaces_url = "/".join(filter(None, [base, prefix, "namespaces"]))
        self.tables_url = f"{self._namespaces_url}/{quote(namespace, safe='')}/tables"
        self.table_url = f"{self.tables_url}/{quote(self.name, safe='')}"

    def ensure_namespace(self) -> None:
        if self.send("GET", self.tables_url.removesuffix("/tables"), accepted=404).status == 404:
            self.send("POST", self._namespaces_url, {"namespace": self.namespace, "properties": {}}, accepted=409)

    def send(
        self, method: str, url: str, body: Any = None, *, accepted: int = 0, asks_for_keys: bool = False
    ) -> HttpResponse:
        """Return a successful response, or one with the status `accepted`. Raises CollectError."""
        text = None if body is None else msgspec.json.encode(body).decode()
        headers = {} if text is None else {"Content-Type": "application/json"}
        if asks_for_keys:
            headers["X-Iceberg-Access-Delegation"] = "vended-credentials"
        if self._options.sigv4:
            headers |= self._sign_request(method, url, text or "")

        def build_request(credentials: Credentials | None) -> HttpRequest:
            return HttpRequest(
                method=method,
                url=URL(url, encoded=True),
                headers={**headers, **(credentials.headers if credentials else {})},
                body=text,
                timeout=REQUEST_SECONDS,
                max_bytes=MAX_METADATA_BYTES,
                follow=not self._options.sigv4,  # a signature is valid for one URL
            )

        sending = asyncio.run_coroutine_threadsafe(self._client.send_request(build_request), self._loop)
        try:
            response = sending.result(5 * REQUEST_SECONDS)  # the loop may have ended
            if response.status != accepted:
                classify_response(response, (), self._context.clock())
        except (Permanent, Retryable) as error:
            error.args = (f"{self.label} has failed: {error}",)
            raise
        return response

    def _sign_request(self, method: str, url: str, body: str) -> dict[str, str]:
        """Return the headers of an AWS signature.

        A task chooses the catalog, so it gets the keys of a connection only if the node's operator has listed it.
        """
        context = self._context
        catalog = self._options.url
        allowed = context.internal.aws_catalogs
        if allowed is not None and catalog.rstrip("/") not in [entry.rstrip("/") for entry in allowed]:
            raise Permanent(
                f"the connection may not sign requests to {catalog}; "
                "it needs --credentials NAME, and this URL in catalogs of [credentials.NAME] in node.toml",
                code="permission",
            )

        bucket = context.options.s3 or S3()
        keys = (
            context.internal.aws_keys.read()
            if context.internal.aws_keys and not bucket.access_key
            else bucket.fixed_keys
        )
        if not keys.access_key:
            options = Phrase("s3-keys", "access_key and secret_key in the table s3")
            raise Permanent(
                f"{self.label} needs AWS keys for catalog.sigv4; set {options}, or use a connection that has a role",
                code="access",
            )

        amazon = _AMAZON_HOST.fullmatch(URL(catalog).host or "")
        scope = self._options.sigv4, amazon[1] if amazon else bucket.region
        return sign_request(keys, scope, method=method, url=url, body=body)

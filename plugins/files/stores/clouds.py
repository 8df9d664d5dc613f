"""The options for Azure Blob Storage and Google Cloud Storage, and their clients. See `bucket` for their use.

The clients never take credentials or endpoints from the environment of the node.
"""

import base64
import json
import re
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import msgspec

from collect_node._plugin.options import InvalidOption, Secret, about, check_url
from collect_node._plugin.remedies import Phrase, Remedy
from collect_node.plugin import Permanent

if TYPE_CHECKING:
    from obstore.store import AzureStore, GCSStore

AZURITE = (
    "AccountName=devstoreaccount1;BlobEndpoint=http://127.0.0.1:10000/devstoreaccount1;AccountKey="
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
)
"""What the connection string `UseDevelopmentStorage=true` stands for. Microsoft publishes this key."""
TOKEN_LIFETIME = timedelta(hours=1)


def check_endpoint(url: str, example: str) -> None:
    parts = check_url("endpoint", url, ("http", "https"), example)
    if parts.query or parts.fragment or parts.username:
        raise InvalidOption("endpoint", f"must be a URL like {example}, without a user or a query")


def classify_azure_secret(value: str) -> str:
    """Return the option of `Azure` that takes this credential."""
    if re.search(r"(^|;)(AccountKey|SharedAccessSignature|UseDevelopmentStorage)=", value, re.IGNORECASE):
        return "connection_string"
    return "sas_token" if re.search(r"[?&]sig=|^sig=", value) else "account_key"


class Azure(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to reach Azure Blob Storage, if `path` begins with `az://` or `abfss://`."""

    account: Annotated[str, about("The name of the storage account.", "companylake")] = ""
    account_key: Annotated[
        Secret, about("An access key. Without any credential the container must be public.", {"secret": "AZURE_KEY"})
    ] = ""
    sas_token: Annotated[Secret, about("A shared access signature.", {"secret": "AZURE_SAS"})] = ""
    connection_string: Annotated[
        Secret, about("A connection string, in place of the other options.", {"secret": "AZURE_CONNECTION"})
    ] = ""
    endpoint: Annotated[
        str, about("The URL of the account, if it is not in Azure's public cloud.", "http://azurite:10000/account")
    ] = ""

    noun: ClassVar[str] = "container"
    delete_batch: ClassVar[int] = 256
    login_remedy: ClassVar[Remedy] = (
        "check ",
        Phrase("azure-key", "the key, SAS token or connection string in the table azure"),
        ", and what it allows",
    )

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[a-z0-9]*", self.account):
            raise InvalidOption("account", "is not the name of an account", allowed="lower-case letters and digits")
        if self.endpoint:
            check_endpoint(self.endpoint, "https://account.blob.core.windows.net")
        given = [name for name in ("account_key", "sas_token", "connection_string") if getattr(self, name)]
        if len(given) > 1:
            raise InvalidOption(given[1], f"cannot be used with {given[0]}", remedy="give only one")

    @property
    def url(self) -> str:
        """The URL of the account; "" if it is not known."""
        return self.endpoint.rstrip("/") or (self.account and f"https://{self.account}.blob.core.windows.net")

    def resolve_account(self, path: str) -> "Azure":
        """Fill in what the path and the connection string say, in this order. Raises InvalidOption."""
        # The host is the part after the @ in `abfss://container@account.dfs.core.windows.net/folder`.
        host = path.partition("://")[2].partition("/")[0].partition("@")[2]
        text = AZURITE if self.connection_string.lower().startswith("usedevelopmentstorage") else self.connection_string
        pairs = (pair.strip().partition("=") for pair in text.split(";"))
        fields = {name.lower(): value for name, _, value in pairs}

        account = self.account or host.partition(".")[0] or fields.get("accountname", "")
        if host and account != host.partition(".")[0]:
            raise InvalidOption("path", f"names another account than {account!r}", remedy="name it only once")

        # The client speaks the Blob API, so the Data Lake host of an `abfss://` path is replaced by the Blob host.
        endpoint = self.endpoint or ("." in host and f"https://{host.replace('.dfs.', '.blob.', 1)}")
        endpoint = endpoint or fields.get("blobendpoint", "")
        if not endpoint and account and "endpointsuffix" in fields:
            endpoint = f"{fields.get('defaultendpointsprotocol', 'https')}://{account}.blob.{fields['endpointsuffix']}"

        # A key has priority over a token. A connection string without either is kept for `check_credentials`.
        key = fields.get("accountkey", "")
        token = "" if key else fields.get("sharedaccesssignature", "")
        unused_string = "" if key or token else self.connection_string
        return Azure(
            account=account,
            endpoint=endpoint,
            account_key=self.account_key or key,
            sas_token=self.sas_token or token,
            connection_string=unused_string,
        )

    def check_credentials(self) -> None:
        """Raise Permanent if the values of the secrets are malformed. Call it after `resolve_account`."""
        if self.connection_string or not self.url or (self.account_key and not self.account):
            problem = "the connection string needs AccountName and AccountKey, or a SharedAccessSignature"
            missing = f"no storage account is named; {Phrase('azure-account', 'set account in the table azure')}"
            raise Permanent(problem if self.connection_string else missing, code="options")
        try:
            base64.b64decode(self.account_key, validate=True)
        except ValueError:
            raise Permanent("the Azure account key is not Base64; copy the whole key again", code="access") from None

    def create_client(self, name: str, **settings: Any) -> "AzureStore":
        from obstore.store import AzureStore

        token = self.sas_token.rpartition("?")[2]
        credential: Any = {"access_key": self.account_key} if self.account_key else {"sas_token": token or "sig="}
        return AzureStore(
            name,
            account_name=self.account or "account",
            endpoint=self.url,
            use_emulator=False,
            skip_signature=not (self.account_key or token),
            credential_provider=lambda: credential | {"expires_at": None},
            **settings,
        )


class Gcs(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to reach Google Cloud Storage, if `path` begins with `gs://`. It has not been tested against that service."""

    service_account_key: Annotated[
        Secret,
        about("The contents of a JSON key file. Without one the bucket must be public.", {"secret": "GCS_KEY"}),
    ] = ""
    endpoint: Annotated[str, about("The URL of the store, if it is not Google's.", "https://gcs.example.org")] = ""

    noun: ClassVar[str] = "bucket"
    delete_batch: ClassVar[int] = 1
    login_remedy: ClassVar[Remedy] = (
        "check ",
        Phrase("gcs-key", "service_account_key in the table gcs"),
        ", and what that account may do",
    )

    def __post_init__(self) -> None:
        check_endpoint(self.url, "https://gcs.example.org")

    @property
    def url(self) -> str:
        return self.endpoint.rstrip("/") or "https://storage.googleapis.com"

    def create_client(self, name: str, **settings: Any) -> "GCSStore":
        from obstore.store import GCSStore

        self._sign_token()  # fail early if the key is malformed
        anonymous = not self.service_account_key
        return GCSStore(
            name, base_url=self.url, skip_signature=anonymous, credential_provider=self._sign_token, **settings
        )

    def _sign_token(self) -> Any:
        """Sign a JWT, which Google accepts in place of an OAuth token (AIP-4111). Raises Permanent."""
        import jwt

        if not self.service_account_key:
            return {"token": "", "expires_at": None}
        now = datetime.now(UTC)
        claims = {"scope": "https://www.googleapis.com/auth/cloud-platform", "iat": now, "exp": now + TOKEN_LIFETIME}
        try:
            key = json.loads(self.service_account_key)
            claims |= {"iss": key["client_email"], "sub": key["client_email"]}
            token = jwt.encode(
                claims, jwt.Key.load(key["private_key"], "RS256"), headers={"kid": key["private_key_id"]}
            )
        except (ValueError, KeyError, TypeError, jwt.PyJWTError):
            raise Permanent("gcs.service_account_key is not the JSON key of a service account", code="access") from None
        return {"token": token, "expires_at": now + TOKEN_LIFETIME}

"""The one-time token with which a site joins, the credential that it uses afterwards, and the TLS that both rely on.

The token is `cs1-` and, in base 32, the site's name, a secret, the public key of the main mesh's certificate authority,
the URLs to dial, and a checksum. The site generates its own credential and sends only the hash, so it can repeat an
enrollment whose answer was lost.

The refusals that a site must tell apart, by the last word of the problem's `type`: 401 `site-token` (unknown, used or
expired), 401 `site-revoked`, 401 `site-unknown`, 409 `site-fenced` (another instance is registered), 409 `site-cloned`
(it runs on another computer) and 429.
"""

import contextlib
import datetime as dt
import hashlib
import secrets
import ssl
import zlib
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding

from collect_node.schema.sites import INSTANCE_HEADER, SITE_PROTOCOL
from node.security.keys import from_base32, to_base32

PREFIX = "cs1-"
CREDENTIAL_PREFIX = "site."
SECRET_LENGTH = 20
AUTHORITY_NAME = "collect-node sites"
_VALID_FROM = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)  # a site's clock may be wrong
_VALID_UNTIL = dt.datetime(9999, 12, 31, tzinfo=dt.UTC)


class SiteToken(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The one-time token with which a site joins.

    `authority`: the public key (Ed25519) that signs the certificates of the main mesh. `urls`: all are HTTPS.
    `protocol`: the `SITE_PROTOCOL` of the main mesh.
    """

    name: str
    secret: bytes
    authority: bytes
    urls: tuple[str, ...]
    protocol: int = 0

    def __repr__(self) -> str:
        return f"SiteToken({self.name!r})"

    def to_text(self) -> str:
        data = msgspec.msgpack.encode(self)
        return PREFIX + to_base32(data + zlib.crc32(data).to_bytes(4))


def parse_site_token(text: str) -> SiteToken:
    """Reverse `SiteToken.to_text`. Raises ValueError with a sentence for the user, which never contains the token."""
    line = "".join(text.split()).lower()
    if not line.startswith(PREFIX):
        raise ValueError(f"a site's token begins with {PREFIX}: get one with `collect sites add NAME` at the main mesh")
    token = None
    with contextlib.suppress(ValueError, msgspec.MsgspecError):
        data = from_base32(line.removeprefix(PREFIX))
        if zlib.crc32(data[:-4]).to_bytes(4) == data[-4:]:
            token = msgspec.msgpack.decode(data[:-4], type=SiteToken)
    if token is None:
        raise ValueError("the site's token is damaged: copy the whole token again")
    if token.protocol < SITE_PROTOCOL:
        raise ValueError(
            "the site's token is from a main mesh whose version of collect-node is too old: install that version "
            "here, or upgrade the main mesh and get a new token with `collect sites add NAME`"
        )
    return token


def generate_credential(name: str) -> str:
    """Generate the credential of a site. The site must save it before it enrolls."""
    return f"{CREDENTIAL_PREFIX}{name}.{to_base32(secrets.token_bytes(SECRET_LENGTH))}"


def hash_credential(credential: str) -> bytes:
    """Return the verifier of a credential, or of the hexadecimal secret of a token."""
    return hashlib.blake2b(credential.encode("utf-8", "surrogateescape"), digest_size=32, person=b"site").digest()


def generate_instance() -> str:
    return secrets.token_hex(12)


def build_site_headers(credential: str, instance: str) -> dict[str, str]:
    """Build the headers of every request of a site, except its enrollment."""
    return {"Authorization": f"Bearer {credential}", INSTANCE_HEADER: instance}


def build_client_context(authority: bytes, ca_file: Path | None = None) -> ssl.SSLContext:
    """Build the TLS context with which a site dials the main mesh. Host names are verified.

    It trusts the authority of the token. For a reverse proxy or an operator's own certificate, it also trusts the
    authorities of the system and those in `ca_file`.
    """
    context = ssl.create_default_context()
    if ca_file is not None:
        context.load_verify_locations(ca_file)
    # OpenSSL needs the trusted key as a certificate, but does not check who has signed that certificate.
    key = Ed25519PublicKey.from_public_bytes(authority)
    usage = dict.fromkeys(("content_commitment", "key_encipherment", "data_encipherment", "key_agreement"), False)
    anchor = (
        begin_certificate(AUTHORITY_NAME, key, key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(
            x509.KeyUsage(
                digital_signature=True,
                key_cert_sign=True,
                crl_sign=True,
                encipher_only=False,
                decipher_only=False,
                **usage,
            ),
            critical=True,
        )
        .sign(Ed25519PrivateKey.generate(), None)
    )
    context.load_verify_locations(cadata=anchor.public_bytes(Encoding.DER))
    return context


def begin_certificate(
    subject: str, key: CertificatePublicKeyTypes, authority: Ed25519PublicKey
) -> x509.CertificateBuilder:
    """Begin a certificate that the authority issues. It never expires."""
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={subject}"))
        .issuer_name(x509.Name.from_rfc4514_string(f"CN={AUTHORITY_NAME}"))
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .not_valid_after(_VALID_UNTIL)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority), critical=False)
    )

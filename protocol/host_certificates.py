"""Automatically generated certificates with which participants serve HTTPS to clients.

The certificate authority's key is derived from the cluster secret, which every participant has. Each process generates
an in-memory key and issues its own certificate. Clients do not have the secret: they get the authority's certificate
from a coordinator, over a connection they already trust. The certificates are only as trustworthy as the secret, so
they have no separate expiry.

With separate keys there is no such authority. A process registers the digest of its certificate, and the coordinators
pass that on.
"""

from __future__ import annotations

import ipaddress
import os
import ssl
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

if TYPE_CHECKING:
    from protocol.keys import ClusterKeys

_AUTHORITY: Final = "Cleancut hosts"
_NO_USES: Final = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement", "crl_sign")


def authority(keys: ClusterKeys) -> str:
    """The authority's certificate, as PEM."""
    key = _authority_key(keys)
    unused = dict.fromkeys((*_NO_USES, "encipher_only", "decipher_only", "digital_signature"), False)
    builder = (
        _builder(_AUTHORITY, key, key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.KeyUsage(key_cert_sign=True, **unused), critical=True)
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def server_context(keys: ClusterKeys, *hosts: str) -> ssl.SSLContext:
    """TLS settings for a participant that is reached under these names or addresses."""
    signer = _authority_key(keys)
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = (
        _builder("Cleancut host", key, signer)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([*map(_name_of, dict.fromkeys(hosts))]), critical=False)
        .sign(signer, hashes.SHA256())
    )
    return _context(certificate, key)


def _name_of(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.rstrip(".").encode("idna").decode())


def own_context() -> tuple[ssl.SSLContext, bytes]:
    """Return a self-signed TLS context for separate keys, and the certificate's SHA-256, which clients pin."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = _builder(_AUTHORITY, key, key).sign(key, hashes.SHA256())
    return _context(certificate, key), certificate.fingerprint(hashes.SHA256())


def _context(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> ssl.SSLContext:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    with ExitStack() as stack:
        context.load_cert_chain(_as_file(stack, certificate.public_bytes(pem)), _as_file(stack, private))
    return context


def _as_file(stack: ExitStack, data: bytes) -> str:
    """`ssl` reads only files. With a pipe, the key touches no disk, and no folder must be writable."""
    reading, writing = os.pipe()
    stack.callback(os.close, reading)
    with open(writing, "wb") as pipe:
        pipe.write(data)
    return f"/dev/fd/{reading}"


def _authority_key(keys: ClusterKeys) -> ec.EllipticCurvePrivateKey:
    # 31 bytes are below the order of the curve.
    return ec.derive_private_key(1 + int.from_bytes(keys.hosts_seed()[:31]), ec.SECP256R1())


def _builder(name: str, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _AUTHORITY)]))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )

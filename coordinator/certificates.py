"""Certificates of a cluster: its own authority, and one certificate per coordinator.

The authority's key is needed only to make certificates: store it away from the coordinators. The common name of a
coordinator's certificate is the coordinator's id, by which the others know it. The certificate also lists the
coordinator's hosts, for operators and tools. If the id was ever removed from the group, the subject's generation
qualifier holds the number of removals.

Files in the folder: ``ca.pem``, ``ca.key``, and ``<id>.pem``, ``<id>.key`` for each coordinator. A coordinator needs
``ca.pem`` and its own two, nothing else.
"""

from __future__ import annotations

import datetime
import ipaddress
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError
from protocol.ids import CoordinatorId, check_name
from protocol.system.files import write_durably
from protocol.system.fsync import sync_file
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

VALID_DAYS: Final = 3650
"""Ten years. An expired certificate would stop the cluster, and a short lifetime gains nothing where the authority is
the cluster's own."""
_SLACK: Final = datetime.timedelta(days=1)
"""Certificates are valid from a day ago, because clocks differ."""


def make_certificates(
    folder: Path,
    names: Mapping[CoordinatorId, Iterable[str]],
    *,
    cluster: str = "cleancut",
    now: datetime.datetime | None = None,
) -> None:
    """Make the authority (if the folder has none yet) and a certificate for each coordinator that has none.

    Args:
        folder: Made with mode 700 if missing. Keys get mode 600.
        names: Coordinator -> its host names or IP addresses.
        cluster: For the authority's name.
        now: Start of validity; the current time if None.

    Raises:
        ConfigError: An illegal id, or the folder has only half of a pair, or cannot be written.
    """
    for name in names:
        check_name("coordinator", name)
    if "ca" in names:
        raise ConfigError("coordinators", "a coordinator cannot be called ca: that name is reserved for the CA's files")
    moment = datetime.datetime.now(datetime.UTC) if now is None else now  # noqa: TID251 - validity begins at a real time
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        authority, authority_key = _authority(folder, cluster, moment)
        for name, hosts in sorted(names.items()):
            if not _pair_exists(folder, name):
                key = _new_key()
                _write_pair(folder, name, _issue(_name(name), hosts, key, authority, authority_key, moment), key)
    except OSError as error:
        raise ConfigError("keys", f"{folder} cannot be written: {error.strerror}") from error


def renew_certificates(folder: Path) -> list[Path]:
    """Re-sign the authority's certificate and those it has issued, with a new expiry. Return their files.

    Raises:
        ConfigError: The authority is not in the folder, or a file cannot be read or written.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes, serialization

    renewed: dict[Path, bytes] = {}
    with _signing(folder) as (authority, key, now):
        for path in sorted(folder.glob("*.pem")):
            try:
                old = x509.load_pem_x509_certificate(read_small(path))
                old.verify_directly_issued_by(authority)
            except ValueError, TypeError, InvalidSignature:
                raise ConfigError("keys", f"{path} is not a certificate that ca.pem has issued; move it away") from None
            builder = _builder(old.subject, old.issuer, old, now)
            for extension in old.extensions:
                builder = builder.add_extension(extension.value, critical=extension.critical)
            renewed[path] = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        for path, data in renewed.items():
            write_durably(path, data)
            path.chmod(0o644)
    return list(renewed)


def generation_in(folder: Path, name: str) -> int:
    """Return the generation of the folder's certificate for this id, or 0 if it has none."""
    from cryptography import x509

    try:
        subject = x509.load_pem_x509_certificate(read_small(folder / f"{name}.pem")).subject
        return int(subject.get_attributes_for_oid(x509.NameOID.GENERATION_QUALIFIER)[0].value)
    except OSError, ValueError, IndexError:
        return 0


def add_certificate(
    folder: Path, name: str, hosts: Iterable[str], *, replace: bool, generation: int | None = None
) -> list[Path]:
    """Make key and certificate of one coordinator with the folder's authority. Returns their files.

    Without a `generation`, the certificate has that of the one which it replaces.

    Raises:
        ConfigError: As `renew_certificates`; or it has them, and they are not to be replaced.
    """
    if check_name("coordinator", name) == "ca":
        raise ConfigError("keys", "a coordinator cannot be called ca: that name is reserved for the CA's files")
    files = [folder / f"{name}.key", folder / f"{name}.pem"]
    with _signing(folder) as (authority, authority_key, now):
        if not replace and any(path.exists() for path in files):
            raise ConfigError("keys", f"{name} has a certificate in {folder}; --replace makes another")
        key = _new_key()
        subject = _name(name, generation_in(folder, name) if generation is None else generation)
        certificate = _issue(subject, hosts, key, authority, authority_key, now)
        for path in files:
            path.unlink(missing_ok=True)
        _write_pair(folder, name, certificate, key)
    return files


@contextmanager
def _signing(folder: Path) -> Iterator[tuple[x509.Certificate, EllipticCurvePrivateKey, datetime.datetime]]:
    now = datetime.datetime.now(datetime.UTC)  # noqa: TID251 - validity begins at a real time
    if not all(os.path.isfile(folder / name) for name in ("ca.key", "ca.pem")):
        raise ConfigError("keys", f"{folder} lacks ca.key or ca.pem; specify the folder that `keys init` has made")
    try:
        authority, key = _authority(folder, "", now)
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError("keys", f"{folder} cannot be used: {error}") from error
    if authority.public_key() != key.public_key():
        raise ConfigError("keys", f"{folder / 'ca.key'} is not the key of ca.pem")
    try:
        yield authority, key, now
    except OSError as error:
        raise ConfigError("keys", f"{folder} cannot be written: {error.strerror}") from error


def _new_key() -> EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.generate_private_key(ec.SECP256R1())


def _authority(folder: Path, cluster: str, now: datetime.datetime) -> tuple[x509.Certificate, EllipticCurvePrivateKey]:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

    if _pair_exists(folder, "ca"):
        try:
            certificate = x509.load_pem_x509_certificate(read_small(folder / "ca.pem"))
            key = serialization.load_pem_private_key(read_small(folder / "ca.key"), password=None)
        except ValueError, TypeError:
            raise ConfigError(
                "keys", f"ca.pem or ca.key in {folder} is damaged or was not created by Cleancut"
            ) from None
        if not isinstance(key, EllipticCurvePrivateKey):
            raise ConfigError("keys", f"{folder / 'ca.key'} is not a key created by Cleancut")
        return certificate, key
    key = _new_key()
    name = _name(f"{cluster} coordinators")
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _builder(name, name, key, now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    _write_pair(folder, "ca", certificate, key)
    return certificate, key


def _issue(
    subject: x509.Name,
    hosts: Iterable[str],
    key: EllipticCurvePrivateKey,
    authority: x509.Certificate,
    authority_key: EllipticCurvePrivateKey,
    now: datetime.datetime,
) -> x509.Certificate:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
    from cryptography.x509.oid import ExtendedKeyUsageOID

    public = authority_key.public_key()
    assert isinstance(public, EllipticCurvePublicKey), "the authority's key is ours"
    builder = (
        _builder(subject, authority.subject, key, now)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(public), critical=False)
    )
    alternatives = [_general_name(host) for host in hosts]
    if alternatives:
        builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
    return builder.sign(authority_key, hashes.SHA256())


def _builder(
    subject: x509.Name, issuer: x509.Name, key: EllipticCurvePrivateKey | x509.Certificate, now: datetime.datetime
) -> x509.CertificateBuilder:
    from cryptography import x509

    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SLACK)
        .not_valid_after(now + datetime.timedelta(days=VALID_DAYS))
    )


def _name(common_name: str, generation: int = 0) -> x509.Name:
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    later = [x509.NameAttribute(NameOID.GENERATION_QUALIFIER, str(generation))] if generation else []
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name), *later])


def _general_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pair_exists(folder: Path, name: str) -> bool:
    present = [(folder / f"{name}.{kind}").exists() for kind in ("pem", "key")]
    if present[0] != present[1]:
        raise ConfigError(
            "keys", f"{folder} has only one of {name}.pem and {name}.key; restore the other or delete this one"
        )
    return present[0]


def _write_pair(folder: Path, name: str, certificate: x509.Certificate, key: EllipticCurvePrivateKey) -> None:
    from cryptography.hazmat.primitives import serialization

    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    _write_new(folder / f"{name}.key", private, 0o600)
    _write_new(folder / f"{name}.pem", certificate.public_bytes(serialization.Encoding.PEM), 0o644)


def _write_new(path: Path, data: bytes, mode: int) -> None:
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(handle, "wb") as file:
        file.write(data)
        file.flush()
        sync_file(file.fileno())

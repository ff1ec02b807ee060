"""Mutual TLS between coordinators: both sides show a certificate of the cluster's own authority, TLS 1.3 only."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Any

from protocol.errors import ConfigError, RemoteProtocolError
from protocol.keys import require_private
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.runtime.raft.config import TlsFiles


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """For accepted connections. A client without a certificate of the cluster fails in the handshake."""
    return _context(ssl.PROTOCOL_TLS_SERVER, files)


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """For dialled connections. The name in a certificate is an id, not a host; `peer_name` compares it."""
    return _context(ssl.PROTOCOL_TLS_CLIENT, files)


def _context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    for setting, path in (("tls.ca", files.ca), ("tls.cert", files.certificate), ("tls.key", files.key)):
        if not path.is_file():
            raise ConfigError(setting, f"{path} does not exist; create it with `cleancut keys init`")
    require_private("tls.key", files.key, files.key.stat().st_mode)
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(files.ca)
        context.load_cert_chain(files.certificate, files.key)
    except (ssl.SSLError, OSError) as error:
        raise ConfigError("tls", f"the certificate, key and authority do not match: {error}") from error
    return context


def report_refusals(context: ssl.SSLContext, refused: Callable[[str], None]) -> None:
    """Let both ends learn why this one refuses a certificate.

    asyncio closes a connection whose handshake fails, and does not send TLS's alert. So the handshake first asks for
    more data, which sends the alert, and fails afterwards.
    """

    class ReportingSSLObject(ssl.SSLObject):
        failure: ssl.SSLError | None = None

        def do_handshake(self) -> None:
            if self.failure is not None:
                raise self.failure
            try:
                super().do_handshake()
            except ssl.SSLCertVerificationError as error:
                self.failure = error
                refused(explained(error))
                raise ssl.SSLWantReadError from None

    context.sslobject_class = ReportingSSLObject


def explained(error: BaseException) -> str:
    """Explain a connection error to operators."""
    if isinstance(error, ssl.SSLCertVerificationError):
        who = "the peer's certificate is refused"
        why = error.verify_message
    elif isinstance(error, ssl.SSLError) and "_ALERT_" in (getattr(error, "reason", None) or ""):
        who = "the peer refuses our certificate"
        why = error.reason.partition("_ALERT_")[2].lower().replace("_", " ")
    else:
        return str(error) or type(error).__name__
    if "expired" in why:
        return f"{who}: it or the authority has expired; see `cleancut keys renew`"
    if any(word in why for word in ("issuer", "self-signed", "self signed", "signature", "unknown ca", "decrypt")):
        return f"{who}: it was issued by another CA ({why}); all coordinators need the same tls.ca"
    return f"{who}: {why}"


def validity(certificate: dict[str, Any]) -> tuple[int, int]:
    """Return the start and expiry of a verified certificate, in Unix seconds."""
    return ssl.cert_time_to_seconds(certificate["notBefore"]), ssl.cert_time_to_seconds(certificate["notAfter"])


def peer_name(certificate: dict[str, Any] | None) -> str:
    """The one common name of a verified certificate.

    Raises:
        RemoteProtocolError: It has none, or several.
    """
    names = _in_subject(certificate, "commonName")
    if len(names) != 1:
        raise RemoteProtocolError(f"the peer's certificate has {len(names)} common names; exactly one is required")
    return names[0]


def generation(certificate: dict[str, Any] | None) -> int:
    """How often its id had been removed from the group when a verified certificate was made."""
    return next((int(value) for value in _in_subject(certificate, "generationQualifier") if value.isdecimal()), 0)


def _in_subject(certificate: dict[str, Any] | None, wanted: str) -> list[str]:
    return [value for part in (certificate or {}).get("subject", ()) for key, value in part if key == wanted]


def own_name(files: TlsFiles) -> str:
    """Return the common name of this coordinator's certificate, so that a wrong file is detected at startup.

    Raises:
        ConfigError: Unreadable.
    """
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    try:
        certificate = x509.load_pem_x509_certificate(read_small(files.certificate))
    except (OSError, ValueError) as error:
        raise ConfigError("tls.cert", f"{files.certificate} is unreadable: {error}") from error
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if len(names) == 1 else ""

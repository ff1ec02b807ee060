"""The validity period of a certificate, key or access token, and when it needs renewal."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.errors import ConfigError
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from pathlib import Path


_DAY: Final = 86_400
SOON_DAYS: Final = 30


class Validity(NamedTuple):
    """A validity period, in Unix seconds."""

    name: str
    begins: float
    ends: float

    def holds(self, now: float) -> bool:
        """Whether it is accepted now."""
        return self.begins <= now < self.ends

    def needs_care(self, now: float) -> bool:
        """Whether it is invalid or expires soon.

        Short-lived certificates are usually renewed with a third of their lifetime left, so the threshold is a quarter.
        """
        return not self.holds(now) or self.ends - now < min(SOON_DAYS * _DAY, (self.ends - self.begins) / 4)

    def sentence(self, now: float) -> str:
        """Describe the expiry for operators."""
        if now < self.begins:
            return f"{self.name} is not valid before {_day(self.begins)}; is the clock right?"
        if now >= self.ends:
            return f"{self.name} expired on {_day(self.ends)}"
        days = int((self.ends - now) // _DAY)
        return f"{self.name} expires on {_day(self.ends)}, in {days} day{'' if days == 1 else 's'}"


def _day(moment: float) -> str:
    return f"{datetime.datetime.fromtimestamp(moment, datetime.UTC):%Y-%m-%d}"


def of_file(setting: str, path: Path, *, authorities: bool = False) -> Validity:
    """Read a PEM file's validity. A chain has its earliest expiry, and a list of authorities its latest.

    Raises:
        ConfigError: The file is missing, or holds no certificate.
    """
    from cryptography import x509

    try:
        certificates = x509.load_pem_x509_certificates(read_small(path))
    except OSError as error:
        raise ConfigError(setting, f"{path} cannot be read: {error.strerror}") from None
    except ValueError:
        raise ConfigError(setting, f"{path} contains no PEM certificate") from None
    deciding = (max if authorities else min)(certificates, key=lambda certificate: certificate.not_valid_after_utc)
    return Validity(str(path), deciding.not_valid_before_utc.timestamp(), deciding.not_valid_after_utc.timestamp())

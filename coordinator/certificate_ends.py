"""When certificates end, for ``coordinator --check`` and ``doctor``."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.errors import ConfigError
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from coordinator.config import CoordinatorConfig

_DAY: Final = 86_400
SOON_DAYS: Final = 30
RENEW: Final = "run `cleancut keys renew FOLDER` where tls/ca.key is, copy the .pem files, and restart one at a time"


class Validity(NamedTuple):
    """Of one certificate; times are Unix seconds."""

    name: str
    begins: float
    ends: float

    def holds(self, now: float) -> bool:
        """Whether it is accepted now."""
        return self.begins <= now < self.ends

    def needs_care(self, now: float) -> bool:
        """Whether it is not valid, or ends soon. Short-lived ones are usually renewed when a third of their time is left."""
        return not self.holds(now) or self.ends - now < min(SOON_DAYS * _DAY, (self.ends - self.begins) / 4)

    def sentence(self, now: float) -> str:
        """For people."""
        if now < self.begins:
            return f"{self.name} is not valid before {_day(self.begins)}; is the clock right?"
        if now >= self.ends:
            return f"{self.name} expired on {_day(self.ends)}"
        days = int((self.ends - now) // _DAY)
        return f"{self.name} expires on {_day(self.ends)}, in {days} day{'' if days == 1 else 's'}"


def _day(moment: float) -> str:
    return f"{datetime.datetime.fromtimestamp(moment, datetime.UTC):%Y-%m-%d}"


def of_file(setting: str, path: Path, *, authorities: bool = False) -> Validity:
    """A chain ends with its first certificate that ends, a list of authorities with its last.

    Raises:
        ConfigError: The file is missing, or holds no certificate.
    """
    from cryptography import x509

    try:
        found = x509.load_pem_x509_certificates(read_small(path))
    except OSError as error:
        raise ConfigError(setting, f"{path} cannot be read: {error.strerror}") from None
    except ValueError:
        raise ConfigError(setting, f"{path} holds no certificate in PEM") from None
    one = (max if authorities else min)(found, key=lambda each: each.not_valid_after_utc)
    return Validity(str(path), one.not_valid_before_utc.timestamp(), one.not_valid_after_utc.timestamp())


def of_coordinator(config: CoordinatorConfig) -> list[Validity]:
    """Those that the settings name, as far as they are there. Raises as `of_file`."""
    found = []
    for table, files in (("tls", config.tls), ("http_tls", config.http_tls)):
        for key, path in () if files is None else (("cert", files.cert), ("ca", files.ca)):
            if path is not None and path.exists():
                found.append(of_file(f"{table}.{key}", path, authorities=key == "ca"))
    return list(dict.fromkeys(found))


def judged(certificates: Iterable[Validity], now: float) -> tuple[bool, str]:
    """Whether all are fine; and a sentence on those that are not, or else on the one that ends first."""
    ordered = sorted(certificates, key=lambda each: each.ends)
    wrong = [each for each in ordered if each.needs_care(now)]
    return not wrong, "; ".join(each.sentence(now) for each in wrong or ordered[:1])

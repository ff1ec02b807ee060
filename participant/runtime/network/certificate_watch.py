"""Announces the expiry of the certificates that a participant has loaded. No coordinator sees these files."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import TYPE_CHECKING

from participant.runtime.base.part import Part
from protocol.control.alerts import WORKER_CERTIFICATE, Alert
from protocol.errors import ConfigError
from protocol.validity import Validity, of_file

if TYPE_CHECKING:
    from participant.config import ParticipantConfig

log = logging.getLogger("cleancut.participant")


class CertificateWatch(Part):
    """Reads the files once, and blocks for that. A renewed file takes effect only after a restart."""

    def __init__(self, config: ParticipantConfig) -> None:
        self._validities: list[Validity] = []
        self._read("ca_file", config.ca_file, authorities=True)
        self._read("mqtt_ca_file", config.mqtt_ca_file, authorities=True)
        self._read("mqtt_cert_file", config.mqtt_cert_file, authorities=False)

    def _read(self, setting: str, path: str | None, *, authorities: bool) -> None:
        if path is None:
            return
        try:
            self._validities.append(of_file(setting, Path(path), authorities=authorities))
        except ConfigError as error:
            # OpenSSL accepts more forms, and decides whether the file can be used.
            log.warning("the expiry of this certificate will not be announced: %s", error)

    def alerts(self) -> list[Alert]:
        now = time.time()
        due = [validity.sentence(now) for validity in self._validities if validity.needs_care(now)]
        return [Alert(kind=WORKER_CERTIFICATE, detail="; ".join(due))] if due else []

    def statistics(self) -> dict[str, int]:
        if not self._validities:
            return {}
        return {"certificate_expires_at": int(min(validity.ends for validity in self._validities))}

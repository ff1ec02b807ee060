"""Certificate expiry checks for ``coordinator --check`` and ``doctor``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.validity import Validity, of_file

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.config import CoordinatorConfig

RENEW: Final = "run `cleancut keys renew FOLDER` where tls/ca.key is, copy the .pem files, and restart one at a time"


def of_coordinator(config: CoordinatorConfig) -> list[Validity]:
    """Return the validity of each configured certificate file that exists. Raises like `of_file`."""
    validities = []
    for table, files in (("tls", config.tls), ("http_tls", config.http_tls)):
        if files is None:
            continue
        for key, path in (("cert", files.cert), ("ca", files.ca)):
            if path is not None and path.exists():
                validities.append(of_file(f"{table}.{key}", path, authorities=key == "ca"))
    return list(dict.fromkeys(validities))


def summarize(certificates: Iterable[Validity], now: float) -> tuple[bool, str]:
    """Return whether all certificates are fine, and a description of the bad ones or else the next to expire."""
    ordered = sorted(certificates, key=lambda validity: validity.ends)
    wrong = [validity for validity in ordered if validity.needs_care(now)]
    return not wrong, "; ".join(validity.sentence(now) for validity in wrong or ordered[:1])

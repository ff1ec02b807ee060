"""Key validation and conformance checks for custom implementations of `cleancut.ObjectStore`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from protocol.storage.conformance import CHECKS as CHECKS
    from protocol.storage.names import check_key as check_key, check_prefix as check_prefix
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "protocol.storage.conformance": ("CHECKS",),
            "protocol.storage.names": ("check_key", "check_prefix"),
        },
    )

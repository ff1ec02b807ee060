"""The coordinator: tracks membership, drives snapshots (epochs) and rollbacks, and serves the API and the CLI.

Public names are imported when first used. `protocol.lazy` says how to add one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

try:
    from protocol.lazy import lazy_exports
except ModuleNotFoundError:
    import protocol

    raise ImportError(f"{protocol.__file__} hides Cleancut's package 'protocol': rename it") from None

if TYPE_CHECKING:
    # isort: off
    from coordinator.certificates import make_certificates as make_certificates
    from coordinator.config import (
        Address as Address,
        CoordinatorConfig as CoordinatorConfig,
        PeerConfig as PeerConfig,
        TlsConfig as TlsConfig,
        load_config as load_config,
    )
    from coordinator.policy import PolicySettings as PolicySettings
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "coordinator.certificates": ("make_certificates",),
            "coordinator.config": ("Address", "CoordinatorConfig", "PeerConfig", "TlsConfig", "load_config"),
            "coordinator.policy": ("PolicySettings",),
        },
    )

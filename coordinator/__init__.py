"""Starts epochs, assembles cuts, writes manifests.

Public names are imported when first used (`protocol.lazy`). A new one goes into all three lists below (the first under
``if TYPE_CHECKING:``, as in `protocol`) and into ``tests/unit/public_names.txt``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

try:
    from protocol.lazy import lazy_exports
except ModuleNotFoundError:
    import protocol

    raise ImportError(f"{protocol.__file__} hides Cleancut's package 'protocol': rename it") from None

if TYPE_CHECKING:
    from coordinator.certificates import make_certificates
    from coordinator.config import Address, CoordinatorConfig, PeerConfig, TlsConfig, load_config
    from coordinator.leader.assembler import Assembled, AssemblyRequest, Refusal, assemble
    from coordinator.leader.leader import Leader
    from coordinator.ledger.public import Ledger
    from coordinator.policy import PolicySettings

__all__ = [
    "Address",
    "Assembled",
    "AssemblyRequest",
    "CoordinatorConfig",
    "Leader",
    "Ledger",
    "PeerConfig",
    "PolicySettings",
    "Refusal",
    "TlsConfig",
    "assemble",
    "load_config",
    "make_certificates",
]

if not TYPE_CHECKING:  # a type checker that saw __getattr__ would let every misspelt name pass
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "leader.assembler": ("Assembled", "AssemblyRequest", "Refusal", "assemble"),
            "certificates": ("make_certificates",),
            "config": (
                "Address",
                "CoordinatorConfig",
                "PeerConfig",
                "TlsConfig",
                "load_config",
            ),
            "ledger.public": ("Ledger",),
            "leader.leader": ("Leader",),
            "policy": ("PolicySettings",),
        },
    )

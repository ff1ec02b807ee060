"""The coordinators' Raft log: pysyncobj 0.3.17, with our own durable storage, TLS transport and safety fixes.

The library does elections, commits and replication. This package adds the transport (`transport.py`, `connection.py`,
`messages.py`), guards against losing acknowledged entries (`guards.py`), pre-vote (`pre_vote.py`), durable storage
(`journal.py`, `snapshot_file.py`) and the driver thread (`group.py`). `pinned.py` wraps the library's private names.

Names are loaded when first used: the library is not imported for ``cleancut --help``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coordinator.runtime.raft.config import TIMINGS, RaftConfig, RaftTiming, TlsFiles, timing_preset
    from coordinator.runtime.raft.group import RaftGroup
    from coordinator.runtime.raft.journal import CorruptJournal, JournalPoisoned
    from coordinator.runtime.raft.snapshot_file import CorruptSnapshot

__all__ = [
    "TIMINGS",
    "CorruptJournal",
    "CorruptSnapshot",
    "JournalPoisoned",
    "RaftConfig",
    "RaftGroup",
    "RaftTiming",
    "TlsFiles",
    "timing_preset",
]

_HOMES = {
    **dict.fromkeys(("TIMINGS", "RaftConfig", "RaftTiming", "TlsFiles", "timing_preset"), "config"),
    "CorruptJournal": "journal",
    "CorruptSnapshot": "snapshot_file",
    "JournalPoisoned": "journal",
    "RaftGroup": "group",
}


def __getattr__(name: str) -> object:
    module = _HOMES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib

    return getattr(importlib.import_module(f"{__name__}.{module}"), name)

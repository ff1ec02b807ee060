"""The code that participants and coordinators share: pure state machines, and wire and storage formats.

Public names are imported when first used. `protocol.lazy` says how to add one.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

# All other packages import this one first. Without the check, the error would be about fcntl or os.register_at_fork.
if sys.platform == "win32":
    raise ImportError("Cleancut runs on Linux and macOS; on Windows, run it in WSL 2 or in a Linux container")

if TYPE_CHECKING:
    # isort: off
    from protocol.envelope import Envelope as Envelope
    from protocol.epochs.manifest import LocalSnapshot as LocalSnapshot, Manifest as Manifest
    from protocol.errors import (
        ConfigError as ConfigError,
        DryRun as DryRun,
        FencedError as FencedError,
        ForgedFrame as ForgedFrame,
        IllegalName as IllegalName,
        InconsistentCut as InconsistentCut,
        LimitExceeded as LimitExceeded,
        LocalProtocolError as LocalProtocolError,
        MalformedFrame as MalformedFrame,
        ManifestConflict as ManifestConflict,
        NoRecoveryLine as NoRecoveryLine,
        ObjectConflict as ObjectConflict,
        ObjectCorrupt as ObjectCorrupt,
        ObjectMissing as ObjectMissing,
        Overloaded as Overloaded,
        ProtocolError as ProtocolError,
        RecoveryError as RecoveryError,
        Refused as Refused,
        RemoteProtocolError as RemoteProtocolError,
        SnapshotError as SnapshotError,
        StoreError as StoreError,
        UnknownAgent as UnknownAgent,
        Unreachable as Unreachable,
        Unsavable as Unsavable,
        UnsupportedVersion as UnsupportedVersion,
        WireError as WireError,
    )
    from protocol.ids import (
        AgentId as AgentId,
        ChannelId as ChannelId,
        ClusterName as ClusterName,
        CoordinatorId as CoordinatorId,
        Digest as Digest,
        Duration as Duration,
        Epoch as Epoch,
        Incarnation as Incarnation,
        Instant as Instant,
        MessageId as MessageId,
        ParticipantId as ParticipantId,
        Session as Session,
        Term as Term,
        TopologyVersion as TopologyVersion,
    )
    from protocol.undo.report import UndoReport as UndoReport
    from protocol.keys import ClusterKeys as ClusterKeys, read_secret as read_secret
    from protocol.offline.reader import AgentState as AgentState, EpochReader as EpochReader
    from protocol.offline.verify import (
        Finding as Finding,
        VerifyReport as VerifyReport,
        verify_all as verify_all,
        verify_epoch as verify_epoch,
    )
    from protocol.ports import (
        FrameSink as FrameSink,
        ObjectStore as ObjectStore,
        PutResult as PutResult,
        Transport as Transport,
    )
    from protocol.snapshot.cut import Violation as Violation
    from protocol.snapshot.topology import Topology as Topology
    from protocol.storage import (
        FilesystemStore as FilesystemStore,
        MemoryStore as MemoryStore,
        open_store as open_store,
    )
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "protocol.envelope": ("Envelope",),
            "protocol.epochs.manifest": ("LocalSnapshot", "Manifest"),
            "protocol.errors": (
                "ConfigError",
                "DryRun",
                "FencedError",
                "ForgedFrame",
                "IllegalName",
                "InconsistentCut",
                "LimitExceeded",
                "LocalProtocolError",
                "MalformedFrame",
                "ManifestConflict",
                "NoRecoveryLine",
                "ObjectConflict",
                "ObjectCorrupt",
                "ObjectMissing",
                "Overloaded",
                "ProtocolError",
                "RecoveryError",
                "Refused",
                "RemoteProtocolError",
                "SnapshotError",
                "StoreError",
                "UnknownAgent",
                "Unreachable",
                "Unsavable",
                "UnsupportedVersion",
                "WireError",
            ),
            "protocol.ids": (
                "AgentId",
                "ChannelId",
                "ClusterName",
                "CoordinatorId",
                "Digest",
                "Duration",
                "Epoch",
                "Incarnation",
                "Instant",
                "MessageId",
                "ParticipantId",
                "Session",
                "Term",
                "TopologyVersion",
            ),
            "protocol.keys": ("ClusterKeys", "read_secret"),
            "protocol.offline.reader": ("AgentState", "EpochReader"),
            "protocol.offline.verify": ("Finding", "VerifyReport", "verify_all", "verify_epoch"),
            "protocol.ports": ("FrameSink", "ObjectStore", "PutResult", "Transport"),
            "protocol.snapshot.cut": ("Violation",),
            "protocol.snapshot.topology": ("Topology",),
            "protocol.storage": ("FilesystemStore", "MemoryStore", "open_store"),
            "protocol.undo.report": ("UndoReport",),
        },
    )

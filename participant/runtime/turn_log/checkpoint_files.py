"""A participant's own checkpoint on its disk: a shortcut from the base of its log of turns to a later record.

Rules:
    * Nothing depends on a checkpoint. The base and the log stay, so one that is missing or damaged only costs time.
    * It counts only for the base on which it was made. It names chunks of that base in the store, and the collector keeps
      those only as long as the base.
    * Its packs are written first, and its head last. The one before is deleted after that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec
from blake3 import blake3

from participant.runtime.disk.folder import store_error
from participant.runtime.turn_log.base import TurnBase
from protocol.epochs.manifest import AgentSnapshot, LocalSnapshot
from protocol.errors import ObjectCorrupt

if TYPE_CHECKING:
    from participant.runtime.disk.folder import LocalFolder
    from protocol.ports import ObjectStore
    from protocol.storage.encrypted import EncryptedStore

FOLDER_NAME: Final = "checkpoint"
HEAD: Final = "head"
_CHECK_BYTES: Final = 32


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The head of a checkpoint. An older build that does not know all of it replays the log instead."""

    cut: TurnBase
    """The base as it would be at the cut. `repeated` has the positions of the channels."""
    unacknowledged: dict[str, tuple[bytes, ...]]
    """Peer -> the last items that were sent to it. No epoch has them, so they may have to be sent again."""
    stepped: list[tuple[int, bytes]]
    """See `Replayed.stepped`; since the base."""
    log_bytes: int
    """Of the records between the base and the cut."""
    snapshot: LocalSnapshot
    """Without its agents."""
    agents: list[bytes]
    """Their encoded records."""
    packs: list[str]
    """Digests of the packs beside the head."""

    def whole(self) -> LocalSnapshot:
        """The snapshot with its agents."""
        decode = msgspec.msgpack.Decoder(AgentSnapshot).decode
        return msgspec.structs.replace(self.snapshot, agents=tuple(map(decode, self.agents)))


def base_prefix(base: TurnBase) -> str:
    """How the names of the files begin that count for this base."""
    what = base.identity, base.incarnation, base.line, base.position, base.epoch, base.at, base.left
    return f"{blake3(msgspec.msgpack.encode(what)).hexdigest(8)}-"


def own_prefix(base: TurnBase, position: int) -> str:
    """How those of one checkpoint begin. Later ones sort last."""
    return f"{base_prefix(base)}{position:016d}-{base.session}."


class CheckpointFiles:
    """The files of the checkpoints. They are encrypted if the store is. All methods block, and raise `StoreError`."""

    def __init__(self, folder: LocalFolder, store: ObjectStore | None) -> None:
        self._folder = folder
        self._cipher = cast("EncryptedStore", store) if getattr(store, "encrypted", False) else None
        self.used = folder.has(FOLDER_NAME)
        """There may be files."""

    def look(self) -> None:
        """Bring `used` up to date. Another process may have written the first file since this one started."""
        self.used = self._folder.has(FOLDER_NAME)

    def put(self, name: str, data: bytes) -> None:
        """Write a file durably. It does not wait for room, since the logs need that more."""
        self._folder.check()
        files, self.used = self._folder.files(FOLDER_NAME, wait=False), True
        if self._cipher is not None:
            data = self._cipher.encrypt(name, data)
        try:
            files.create(name, data + _check(name, data))
        except OSError as error:
            raise store_error("put", f"{files.where}/{name}", error) from error

    def keep_only(self, prefix: str) -> None:
        """Delete the files whose names begin otherwise."""
        files = self._folder.files(FOLDER_NAME)
        try:
            names = [name for name in files.names() if not name.startswith(prefix)]
            self._folder.check()
            if names:
                files.remove(names)
        except OSError as error:
            raise store_error("delete", files.where, error) from error

    def read(self, base: TurnBase) -> tuple[Checkpoint, dict[str, bytes]] | None:
        """The newest checkpoint of this base, and its packs by digest. None: there is none."""
        files = self._folder.files(FOLDER_NAME)

        def get(name: str) -> bytes:
            stored = files.read(name)
            data = stored[:-_CHECK_BYTES]
            if _check(name, data) != stored[-_CHECK_BYTES:]:
                raise ObjectCorrupt("get", f"{files.where}/{name}", "its checksum is another one")
            return data if self._cipher is None else self._cipher.plain(name, data)

        try:
            heads = [name for name in files.names() if name.startswith(base_prefix(base)) and name.endswith(HEAD)]
            if not heads:
                return None
            head, prefix = msgspec.msgpack.decode(get(max(heads)), type=Checkpoint), max(heads).removesuffix(HEAD)
            return head, {pack: get(f"{prefix}{number}") for number, pack in enumerate(head.packs)}
        except OSError as error:
            raise store_error("get", files.where, error) from error
        except msgspec.MsgspecError as error:
            raise ObjectCorrupt("get", files.where, f"another build has written it: {error}") from None


def _check(name: str, data: bytes) -> bytes:
    return blake3(name.encode()).update(data).digest(_CHECK_BYTES)

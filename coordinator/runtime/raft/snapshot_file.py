"""The Raft snapshot: one checksummed file that replaces the compacted prefix of the log.

Layout: magic, CRC, length, then canonical JSON with the group's identity, the last two entries that it covers (the
library compares them with the journal), the state machine's own text, and the members if they have ever changed.

Rules:
    * A snapshot is verified before it is used: at the start, before it is sent to a follower, and after it has arrived.
      At the start this happens before pysyncobj exists, which would ignore the error and continue with an empty state.
    * An installed snapshot never costs acknowledged entries. The library clears the whole log. The Raft paper (section
      7, rule 6) keeps entries behind a snapshot that agrees with the log, and so does this module
      (`take_kept_entries`). A snapshot that holds nothing new is ignored.
    * The file and its name are durable before the journal drops the entries that it covers (`Files.replace`).
"""

from __future__ import annotations

import base64
import json
import logging
import struct
import zlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec
from pysyncobj.config import SERIALIZER_STATE

from coordinator.runtime.raft import pinned
from coordinator.runtime.raft.seats import Members, newest_in
from protocol.errors import StoreError
from protocol.limits import RAFT_SNAPSHOT_BYTES_MAX
from protocol.system.files import Files, read_if_exists

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.runtime.raft.journal import DurableJournal, Entry

logger = logging.getLogger(__name__)

SNAPSHOT_NAME: Final = "snapshot"
PIECE_BYTES: Final = 256 << 10
_HEADER: Final = struct.Struct(">8sIQ")
_MAGIC: Final = b"CLCTSNP1"


class CorruptSnapshot(StoreError):
    """The snapshot does not verify, or does not fit the journal beside it; the coordinator must not start."""

    def __init__(self, where: str, reason: str) -> None:
        super().__init__(
            "open",
            where,
            f"{reason}. The earlier journal entries are gone, so this coordinator does not start: it would run with "
            "an empty state. Check the disk. Restore the whole folder exactly as it was (never an older copy: that "
            "forgets votes and acknowledged entries), or empty it and start with --rejoin while the others are up. "
            "The other coordinators continue without this one as long as they have a quorum",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A verified snapshot."""

    state: str
    """The text that the state machine's `snapshot` returned."""
    last: Entry
    """The last entry that it covers."""
    previous: Entry
    """The entry before."""
    members: Members | None = None
    """The group as of `last`; None: it has never changed."""


def encode_snapshot(snapshot: Snapshot, identity: dict[str, object]) -> bytes:
    """The file's bytes; equal for equal input."""

    def packed(entry: Entry) -> list[object]:
        return [base64.b64encode(entry[0]).decode("ascii"), entry[1], entry[2]]

    group = {"cluster": identity["cluster"], "members": identity["members"]}
    document = {
        "group": group,
        "last": packed(snapshot.last),
        "previous": packed(snapshot.previous),
        "state": snapshot.state,
        "version": 1,
    }
    if snapshot.members is not None:
        # An older release would ignore the members and use its settings, so version 2 makes it reject the file.
        document |= {"members": snapshot.members, "version": 2}
    body = msgspec.json.encode(document, order="sorted")  # many times faster than `json` on megabytes of text
    return _HEADER.pack(_MAGIC, zlib.crc32(body), len(body)) + body


def decode_snapshot(data: bytes, identity: dict[str, object], where: str) -> Snapshot:
    """Verify and read.

    Raises:
        CorruptSnapshot: Any byte is not as it was written.
        StoreError: It belongs to another group.
    """
    if len(data) < _HEADER.size:
        raise CorruptSnapshot(where, f"it is cut short ({len(data)} bytes)")
    magic, crc, length = _HEADER.unpack_from(data)
    body = data[_HEADER.size :]
    if magic != _MAGIC:
        raise CorruptSnapshot(where, "it is not a snapshot of this program, or of another format version")
    if len(body) != length or zlib.crc32(body) != crc:
        raise CorruptSnapshot(where, "its checksum does not match")
    try:
        return _snapshot_in(json.loads(body), identity, where)
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise CorruptSnapshot(where, f"it has a valid checksum but invalid content ({error!r})") from None


def _snapshot_in(document: dict[str, Any], identity: dict[str, object], where: str) -> Snapshot:
    if document["version"] not in (1, 2):
        raise CorruptSnapshot(where, f"its version {document['version']} is unknown")
    group = {"cluster": identity["cluster"], "members": identity["members"]}
    if document["group"]["cluster"] != group["cluster"]:  # Later members do not know the initial member list.
        raise StoreError("open", where, f"it belongs to {document['group']}, the configuration says {group}")

    members = msgspec.convert(document.get("members"), Members | None)
    last, previous = (msgspec.convert(document[key], tuple[bytes, int, int]) for key in ("last", "previous"))
    return Snapshot(state=msgspec.convert(document["state"], str), last=last, previous=previous, members=members)


def read_snapshot(files: Files, identity: dict[str, object], where: str = SNAPSHOT_NAME) -> Snapshot | None:
    """The folder's snapshot, verified; None if there is none."""
    data = read_if_exists(files, SNAPSHOT_NAME)
    return None if data is None else decode_snapshot(data, identity, where)


def align(journal: DurableJournal, snapshot: Snapshot | None, where: str = SNAPSHOT_NAME) -> None:
    """Make the journal begin with exactly the snapshot's two entries, before the library looks at it.

    After a crash between the new snapshot and the trimmed journal, the journal begins earlier. The library would drop
    it as a whole, with acknowledged entries behind the snapshot.

    Raises:
        CorruptSnapshot: There is a gap between snapshot and journal.
    """
    first = journal[0][1] if len(journal) else 1
    if snapshot is None:
        if first > 1:
            raise CorruptSnapshot(where, f"it is missing, and the journal begins at entry {first}")
    else:
        if journal.is_new:
            raise CorruptSnapshot(where, "the Raft snapshot exists, but the journal beside it is missing")
        index = snapshot.last[1]
        if first > index:
            raise CorruptSnapshot(where, f"it ends with entry {index}, the journal begins only at entry {first}")
        position = index - first
        agrees = position < len(journal) and journal[position] == snapshot.last
        following = journal[position + 1 :] if agrees else []
        wanted = [snapshot.previous, snapshot.last, *following]
        if journal[:] != wanted:
            journal.start_with(wanted)
        journal.setRaftCommitIndex(max(index, journal.getRaftCommitIndex()))
    journal.sync()


class SnapshotStore:
    """Implements the library's serializer interface: writes, loads, sends and receives snapshots.

    Args:
        files: The coordinator's folder.
        identity: As in the journal.
        take: Gives the state machine's text; called between two commands.
        restore: Replaces the state machine's state.
        now: Seconds, monotonic; only to space out retries of a failing disk.
        log: The journal, which gives the membership as of a snapshot's last entry.
    """

    RETRY_SECONDS: Final = 5.0
    """A snapshot that could not be written is tried again after this long; the journal grows meanwhile."""

    def __init__(
        self,
        files: Files,
        identity: dict[str, object],
        *,
        take: Callable[[], str],
        restore: Callable[[str], None],
        now: Callable[[], float],
        log: DurableJournal | None = None,
    ) -> None:
        self._log: DurableJournal | list[Entry] = [] if log is None else log
        self._files = files
        self._identity = identity
        self._take = take
        self._restore = restore
        self._now = now
        self._finished: tuple[int, int] | None = None
        self._retry_at = 0.0
        self._shipping: dict[str, tuple[bytes, int]] = {}
        self._arriving: bytearray | None = None
        self._kept: list[Entry] = []
        self.raft: Any = None
        """The library's object; set once it exists."""
        self.failure: BaseException | None = None
        """Why a snapshot could not be loaded. The library ignores the exception; the driver must not."""
        self.last_index = 0
        """Last entry in the newest snapshot of this process."""
        self.members: Members | None = None
        """The members in that snapshot."""

    def check(self) -> None:
        """Raise the exception that the library ignored."""
        if self.failure is not None:
            raise self.failure

    # Making one.

    def checkSerializing(self) -> tuple[int, int | None]:  # noqa: N802 - the library's name
        """Result of the last `serialize`."""
        finished = self._finished
        self._finished = None
        if finished is None:
            return SERIALIZER_STATE.NOT_SERIALIZING, None
        self._shipping.clear()
        return finished

    def serialize(self, data: tuple[object, Entry, Entry, object], index: int) -> None:
        """Write a snapshot of everything applied; `index` names the entry that the journal may begin with then."""
        if self._finished is not None or self._now() < self._retry_at:
            return
        _, last, previous, _ = data
        _, members = newest_in([entry for entry in self._log[:] if entry[1] <= last[1]]) or (0, self.members)
        encoded = encode_snapshot(
            Snapshot(state=self._take(), last=last, previous=previous, members=members), self._identity
        )
        try:
            self._files.replace(SNAPSHOT_NAME, encoded)
        except OSError as error:
            # The old snapshot and the whole journal are still there, so nothing is lost. The journal is compacted
            # later.
            logger.warning("no snapshot was written, trying again in %s s: %s", self.RETRY_SECONDS, error)
            self._retry_at = self._now() + self.RETRY_SECONDS
            return
        self.last_index = last[1]
        self.members = members
        self._finished = (SERIALIZER_STATE.SUCCESS, index)

    # Reading one.

    def deserialize(self) -> tuple[None, Entry, Entry, tuple[()]]:
        """Load the folder's snapshot into the state machine."""
        try:
            snapshot = read_snapshot(self._files, self._identity)
            assert snapshot is not None, "the library asks only when there is one"
            self._restore(snapshot.state)
        except BaseException as error:
            self.failure = error
            raise
        self.last_index = snapshot.last[1]
        self.members = snapshot.members
        return None, snapshot.last, snapshot.previous, ()

    # Shipping it to a follower.

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool]:  # noqa: ANN401, N802 - the library's
        """The next piece for a follower: (bytes, is first, is last).

        It is never None. The library would take that for "later", ask again at once, and send a message each time. So
        the snapshot is sent even in the one tick in which it is newer than the journal's beginning. The follower then
        rejects entries before its end, and gets the right ones.
        """
        data, sent = self._shipping.get(node.id, (b"", 0))
        if not sent:
            data = read_if_exists(self._files, SNAPSHOT_NAME) or b""
            try:
                decode_snapshot(data, self._identity, SNAPSHOT_NAME)
            except StoreError as error:
                self.failure = error
                raise
        piece = data[sent : sent + PIECE_BYTES]
        is_last = sent + len(piece) >= len(data)
        if is_last:
            self._shipping.pop(node.id, None)
        else:
            self._shipping[node.id] = (data, sent + len(piece))
        return piece, sent == 0, is_last

    def cancelTransmisstion(self, node: Any) -> None:  # noqa: ANN401, N802 - the library's name
        """A follower is gone. It gets the snapshot from the beginning when it is back."""
        self._shipping.pop(node.id, None)

    # Receiving it from the leader.

    def setTransmissionData(self, piece: tuple[bytes, bool, bool] | None) -> bool:  # noqa: N802 - the library's name
        """Take a piece; True if the library is to load the folder's snapshot now and empty the log for it."""
        if piece is None:
            return False
        data, is_first, is_last = piece
        if is_first:
            self._arriving = bytearray()
        if self._arriving is None:
            return False
        self._arriving += data
        if len(self._arriving) > RAFT_SNAPSHOT_BYTES_MAX:
            logger.error("the leader's snapshot is larger than %d bytes: dropped", RAFT_SNAPSHOT_BYTES_MAX)
            self._arriving = None
        if not is_last or self._arriving is None:
            return False
        arrived = bytes(self._arriving)
        self._arriving = None
        try:
            snapshot = decode_snapshot(arrived, self._identity, "the leader's snapshot")
        except StoreError:
            logger.exception("the leader's snapshot was dropped")
            return False
        if snapshot.last[1] <= self.raft.raftLastApplied:
            return False
        log = pinned.log_of(self.raft)
        index = snapshot.last[1]
        if pinned.entry_at(self.raft, index) == snapshot.last:
            self._kept = log[index - log[0][1] + 1 :]
        try:
            self._files.replace(SNAPSHOT_NAME, arrived)
        except OSError as error:
            self.failure = error
            raise
        return True

    def take_kept_entries(self) -> list[Entry]:
        """Return the entries that followed a newly installed snapshot, so that they can be appended again."""
        kept = self._kept
        self._kept = []
        return kept

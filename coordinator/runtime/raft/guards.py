"""Filters between pysyncobj and the network that fix its Raft bugs.

Unmodified, pysyncobj 0.3.17 loses committed commands; `simulations/components/raft` shows it within a few dozen seeds.
The library still does elections, commits and replication. Each rule fixes one problem:

1. *Truncation.* The library's follower deletes everything after the start of an append, even matching entries that
   it has acknowledged. Here, entries that the log already has are first removed from the append. If none remain and
   the log is longer, its tail is kept, and only the verified part is acknowledged.
   (Raft, figure 2: "delete the existing entry and all that follow it" only *if an existing entry conflicts*.)
2. *Livelock.* A follower that rejects an append hints where its log ends. With several appends in flight the hints
   overwrite each other, so a follower with a conflicting tail may never catch up. Here the hint is the end of the
   committed prefix, which always matches.
3. *Rewinding.* In the library, an old acknowledgement moves a follower's next index back, so that entries are resent.
   Here it does not.
4. *Snapshots* keep the entries that follow them (`snapshot_file.py`), and commit nothing. On each piece, the library's
   follower would commit its own log up to the leader's commit index, without the logs having been compared.
5. *Terms.* The library's acknowledgements have no term. A late one could count in a later term of the same leader,
   after the follower's log has changed. Here they carry a term, and count only in it.
6. *Keepalives.* The library's followers do not answer snapshot pieces, so a leader that sends a large snapshot to its
   only live follower steps down. Here followers answer.
7. *Rejoining.* A coordinator that returns with an empty folder has lost votes and entries that others have counted.
   It neither votes nor stands for election until it has applied everything that a leader has committed in its own
   term, and the leader discards its earlier acknowledgements. (In plain Raft, it would be a different server.) This
   is safe: an entry committed with its help is in the log of every leader that can be elected without its vote, and
   that leader has committed it by the time it answers the new connection.
8. *Pre-vote.* An isolated coordinator does not depose a leader that the others can reach; see `pre_vote.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from coordinator.runtime.raft import pinned
from protocol.errors import RemoteProtocolError

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.runtime.raft.journal import Entry
    from coordinator.runtime.raft.membership import Membership
    from coordinator.runtime.raft.pre_vote import PreVote
    from coordinator.runtime.raft.snapshot_file import SnapshotStore

Message: TypeAlias = dict[str, Any]
"""One of the library's messages; `messages.py` has their shapes."""


class Guards:
    """The rules for one coordinator. The transport hands every message through `receive` and `outgoing`.

    Args:
        raft: The library's object.
        store: Its snapshot store; None only around a library that has its own (simulations).
        pre_vote: Takes the messages of rule 8.
        membership: Is notified of log changes and of acknowledgements.
    """

    def __init__(self, raft: Any, store: SnapshotStore | None, pre_vote: PreVote, membership: Membership) -> None:  # noqa: ANN401 - the library is untyped
        self._raft = raft
        self._store = store
        self._pre_vote = pre_vote
        self._membership = membership
        self._verified: int | None = None
        self._answered = False
        self._committed = (0, 0)
        self.counts = {"trimmed": 0, "kept_tail": 0, "rewind_stopped": 0, "stale_ack": 0, "kept_behind_snapshot": 0}

    def receive(self, node: Any, message: Message, deliver: Callable[[Message], None]) -> list[Message]:  # noqa: ANN401
        """Apply the rules to a message, and deliver it to the library.

        Args:
            node: The sender.
            message: As it arrived, of checked shape.
            deliver: The library's own reception.

        Returns:
            Messages to send back besides what the library sent through the transport.

        Raises:
            RemoteProtocolError: The sender breaks the protocol; nothing was delivered.
        """
        match message["type"]:
            case "append_entries":
                return self._append(message, deliver)
            case "pre_vote" | "request_vote" | "timeout_now" if self._raft.journal.rejoining:
                pass  # Rule 7.
            case "pre_vote":
                return self._pre_vote.asked(node, message)
            case "pre_vote_yes":
                self._pre_vote.agreed(node, message)
            case "next_node_idx":
                self._acknowledged(node, message, deliver)
            case _:
                deliver(message)
        return []

    def connected(self, node: Any, *, rejoining: bool) -> None:  # noqa: ANN401 - the library is untyped
        """Handle a new connection. Call this before notifying the library."""
        if rejoining:
            pinned.forget_match(self._raft, node)
            self._membership.acknowledged(node.id, 0, rejoining=True)

    @property
    def has_caught_up(self) -> bool:
        """Rule 7: whether this coordinator has applied everything that a leader has committed in its own term."""
        term, commit = self._committed
        if term != self._raft.raftCurrentTerm or self._raft.raftLastApplied < commit:
            return False
        return self._term_at(commit) == term

    def outgoing(self, message: Message) -> Message:
        """Apply the rules to an outgoing message."""
        if message["type"] != "next_node_idx":
            return message
        self._answered = True
        message = {**message, "term": self._raft.raftCurrentTerm}
        if self._raft.journal.rejoining:
            message["rejoining"] = True
        if message["reset"]:
            settled = max(self._raft.raftCommitIndex, self._raft.raftLastApplied)
            message["next_node_idx"] = min(settled, pinned.log_of(self._raft)[-1][1]) + 1
        elif message["success"] and self._verified is not None:
            message["next_node_idx"] = self._verified + 1
        return message

    def _append(self, message: Message, deliver: Callable[[Message], None]) -> list[Message]:
        if message["term"] < self._raft.raftCurrentTerm:
            deliver(message)
            return []
        self._pre_vote.leader_heard()
        self._answered = False
        self._committed = max(self._committed, (message["term"], message["commit_index"]))
        try:
            if "prevLogIdx" in message:
                deliver(self._trim(message))
            else:  # Rule 4.
                deliver({**message, "commit_index": self._raft.raftCommitIndex})
                pinned.set_leaders_commit(self._raft, message["commit_index"])
        finally:
            self._verified = None
        if self._store is not None:
            self._store.check()
            kept = self._store.take_kept_entries()
            for entry in kept:
                pinned.log_of(self._raft).add(*entry)
            self.counts["kept_behind_snapshot"] += bool(kept)
        self._membership.follow()
        if self._answered:
            return []
        alive = {"type": "next_node_idx", "next_node_idx": 1, "reset": False, "success": False}
        return [{**alive, "term": self._raft.raftCurrentTerm}]

    def _trim(self, message: Message) -> Message:
        """Rule 1: rewrite an append so that it starts after the entries that the log already has."""
        index = message["prevLogIdx"]
        term = message["prevLogTerm"]
        entries: list[Entry] = list(message["entries"])
        for position, entry in enumerate(entries):
            if index is None or entry[1] != index + 1 + position:
                raise RemoteProtocolError(
                    f"a Raft append after entry {index} contains the out-of-sequence entry {entry[1]}"
                )
        if index is None or self._term_at(index) != term:
            return message  # The library answers with a reset, and `outgoing` gives the hint (rule 2).
        common = 0
        for _, entry_index, entry_term in entries:
            if self._term_at(entry_index) != entry_term:
                break
            index = entry_index
            term = entry_term
            common += 1
        del entries[:common]
        self.counts["trimmed"] += common > 0
        trimmed = {**message, "prevLogIdx": index, "prevLogTerm": term, "entries": entries}
        last = pinned.log_of(self._raft)[-1]
        if not entries and last[1] > index:
            # The log's tail may be newer than this append, or may conflict with the leader's log. Since that is
            # unknown, it is neither deleted, acknowledged nor committed.
            self._verified = index
            self.counts["kept_tail"] += 1
            trimmed["prevLogIdx"] = last[1]
            trimmed["prevLogTerm"] = last[2]
            trimmed["commit_index"] = min(message["commit_index"], index)
        return trimmed

    def _acknowledged(self, node: Any, message: Message, deliver: Callable[[Message], None]) -> None:  # noqa: ANN401
        if message["term"] != self._raft.raftCurrentTerm:
            self.counts["stale_ack"] += 1  # Rule 5.
            return
        next_index = pinned.next_index_of(self._raft)
        before = next_index.get(node)
        if before is None:
            return  # It is no longer a member, or this coordinator has never led.
        deliver(message)
        is_acknowledgement = message["success"] and not message["reset"]
        if is_acknowledgement:
            self._membership.acknowledged(node.id, message["next_node_idx"] - 1, rejoining="rejoining" in message)
        if is_acknowledgement and next_index[node] < before:
            next_index[node] = before  # Rule 3.
            self.counts["rewind_stopped"] += 1

    def _term_at(self, index: int) -> int | None:
        entry = pinned.entry_at(self._raft, index)
        return None if entry is None else entry[2]

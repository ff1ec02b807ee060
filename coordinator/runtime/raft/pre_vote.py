"""Pre-vote: a coordinator stands for election only when a majority has said that it would win.

In the library, a follower that hears no leader raises its term and asks for votes, and the higher term unseats the
leader. So one coordinator with a bad link causes election after election. Here it first asks, without a new term. The
others say yes only if they hear no leader either. A yes promises nothing and is not stored: the election that follows
is the library's, with all its rules.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from coordinator.runtime.raft import pinned

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.runtime.raft.config import RaftTiming


class PreVote:
    """Requests and grants pre-votes for one coordinator.

    Args:
        raft: The library's object.
        send: Sends a message to another coordinator.
        timing: The Raft timeouts.
    """

    def __init__(self, raft: Any, send: Callable[[Any, dict[str, Any]], object], timing: RaftTiming) -> None:  # noqa: ANN401 - the library is untyped
        self._raft = raft
        self._send = send
        self._timing = timing
        self._leader_heard_at = -math.inf
        self._round = 0
        self._asked_in: int | None = None
        """The term in which this coordinator asks; None while it does not ask."""
        self._agreed: set[str] = set()

    def tick(self, library_tick: Callable[[], None]) -> None:
        """Run the library's tick. It begins an election only if a majority has agreed."""
        raft = self._raft
        if self._asked_in != raft.raftCurrentTerm or raft._isLeader():  # noqa: SLF001 - the library's own name
            self._asked_in = None
        if not self._has_majority and pinned.election_is_due(raft):
            self._ask()
        if self._has_majority:
            self._asked_in = None
            pinned.hold_election(raft, -1.0)
            library_tick()
        else:
            with pinned.no_election(raft):
                library_tick()

    def leader_heard(self) -> None:
        """A leader of this term or a later one has sent something."""
        self._leader_heard_at = pinned.now()
        self._asked_in = None

    def asked(self, node: Any, message: dict[str, Any]) -> list[dict[str, Any]]:  # noqa: ANN401 - the library is untyped
        """The answer to a ``pre_vote``: a yes, or nothing."""
        raft = self._raft
        if message["term"] > raft.raftCurrentTerm:
            # The sender was partitioned during an election. It rejects older terms, so it could otherwise never rejoin.
            pinned.enter_term(raft, message["term"])
        _, index, term = pinned.log_of(raft)[-1]
        behind = (message["last_log_term"], message["last_log_index"]) < (term, index)
        if behind or message["term"] < raft.raftCurrentTerm or self._has_leader_besides(node):
            return []
        return [{"type": "pre_vote_yes", "term": message["term"], "round": message["round"]}]

    def agreed(self, node: Any, message: dict[str, Any]) -> None:  # noqa: ANN401 - the library is untyped
        """Count a ``pre_vote_yes``, unless it answers an earlier question."""
        if (message["term"], message["round"]) == (self._asked_in, self._round):
            self._agreed.add(node.id)

    @property
    def _has_majority(self) -> bool:
        return self._asked_in is not None and 2 * (len(self._agreed) + 1) > len(self._raft.otherNodes) + 1

    def _has_leader_besides(self, asker: Any) -> bool:  # noqa: ANN401 - the library is untyped
        """Whether a leader other than `asker` is live. A leader that requests a pre-vote has stepped down."""
        if self._raft._isLeader():  # noqa: SLF001 - the library's own name
            return True
        leader = self._raft._getLeader()  # noqa: SLF001 - the library's own name
        lately = pinned.now() - self._leader_heard_at < self._timing.election_min
        return lately and leader is not None and leader != asker

    def _ask(self) -> None:
        raft = self._raft
        pinned.give_up_on_leader(raft)
        self._round += 1
        self._asked_in = raft.raftCurrentTerm
        self._agreed = set()
        _, index, term = pinned.log_of(raft)[-1]
        question = {"type": "pre_vote", "term": self._asked_in, "round": self._round}
        for node in raft.otherNodes:
            self._send(node, {**question, "last_log_index": index, "last_log_term": term})

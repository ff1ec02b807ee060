"""Single-server membership changes for a running Raft group. The library's own mechanism is disabled.

A membership entry lists all members, each with a `Seat` (addresses and role). A coordinator uses the newest such entry
in its log, committed or not, and reverts to an older one if that is truncated. Without one it uses its snapshot, or
else the initial members.

1. *One voter at a time*, so that old and new majorities always overlap. A leader starts a change only when the
   previous one is committed.
2. *An entry of its own term first.* A leader cannot see a change that an earlier leader replicated to a minority, and
   two such changes may have disjoint majorities. Once the leader has committed an entry of its own term, the unseen
   change can no longer win an election.
3. *A new member votes only once it has caught up.* Until then it is `joining`, and only receives the log.
4. *No change costs the quorum.* A voter is removed only if most of the remaining ones keep up with the leader.
5. *A leader does not remove itself.* It steps down, and the next one does it.
6. *A coordinator learns that it is `leaving` only once that is committed.* It never stands for election after that.
   If it learned earlier and the leader died, its longer log would also stop it voting for those who need its vote.
7. *An unknown peer is accepted if it has a later membership version.* A coordinator that was down for long may know
   none of the current members. A removed one has only an earlier version, so it is rejected.
8. *A removal revokes that id's certificates.* A removed coordinator could lie about its version, or wait until its
   id is reused. So the group counts each id's removals, and a certificate carries the count at its creation: its
   generation. This needs no clock or key list, and a long-absent member still accepts the id's next holder.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from coordinator.config import COORDINATORS_MAX
from coordinator.runtime.raft import pinned
from coordinator.runtime.raft.seats import Members, Seat, encode_members, newest_in
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Collection

    from coordinator.runtime.raft.config import RaftTiming

logger = logging.getLogger(__name__)


class Membership:
    """One coordinator's view of the group, and the changes that it makes as a leader.

    Args:
        raft: The `Replica`.
        founders: The group before any change. A newcomer does not know it, and has no seats here.
        contacts: The other coordinators that its settings name.
        timing: The Raft timeouts.
    """

    def __init__(self, raft: Any, founders: Members, contacts: Collection[str], timing: RaftTiming) -> None:  # noqa: ANN401 - the library is untyped
        self._raft = raft
        self._me: str = raft.selfNode.id
        self._initial_members = founders
        self._contacts = contacts
        self._timing = timing
        self.current = founders
        self._index = 0
        """The index of the entry that `current` comes from, or 0 if it predates the log."""
        self._read = (0, 0)
        """The index and term of the last entry scanned."""
        self._applied: tuple[Members, bool, int] | None = None
        self._applied_at = 0.0
        """When the library's member list was last updated. Followers need time to respond after that."""
        self._goal = (-math.inf, 0)
        """A recent time and the commit index then. A follower that has that entry is keeping up."""
        self._kept_up: dict[str, tuple[int, float]] = {}
        """Id -> term and time of its last acknowledgement that has reached the goal."""

    @property
    def role(self) -> str | None:
        """This coordinator's role, or None if it is not a member."""
        seat = self.current.seats.get(self._me)
        return None if seat is None else seat.role

    @property
    def peers(self) -> list[str]:
        """The coordinators that this one wants connections to."""
        return sorted(name for name in self.current.seats or self._contacts if name != self._me)

    @property
    def is_committed(self) -> bool:
        """Whether `current` is known to be final."""
        return bool(self._index <= self._raft.raftCommitIndex)

    def admits(self, name: str, version: int) -> bool:
        """Rule 7: whether to talk to a coordinator that knows this version of the group."""
        return name != self._me and (name in self.peers or version > self.current.version)

    def has_revoked(self, name: str, generation: int) -> bool:
        """Rule 8: whether a certificate was made before the last removal of its id."""
        return generation < self.current.removals.get(name, 0)

    def follow(self) -> None:
        """Update the membership from the log. Call this whenever the log may have changed."""
        raft = self._raft
        index, term = self._read
        log = pinned.log_of(raft)
        read = pinned.entry_at(raft, index)
        if read is not None and read[2] == term:
            newest = newest_in(log[index - log[0][1] + 1 :]) or (self._index, self.current)
        else:
            newest = newest_in(log[:]) or (0, raft.store.members or self._initial_members)
        self._index, self.current = newest
        self._read = log[-1][1:]
        state = (self.current, self.is_committed, raft.raftCurrentTerm)
        if self._applied != state:
            self._applied = state
            self._applied_at = pinned.now()
            voters = [name for name in self.current.having("voter") if name != self._me]
            pinned.set_members(raft, voters, self._listeners())

    def _listeners(self) -> list[str]:
        """Return the non-voting members that receive the log (rules 3 and 6)."""
        leaving = self.current.having("leaving") if self.is_committed else []
        return [name for name in (*self.current.having("joining"), *leaving) if name != self._me]

    # As a leader.

    def acknowledged(self, name: str, index: int, *, rejoining: bool) -> None:
        """Record a follower's acknowledgement. A rejoining one cannot vote, so it does not count as keeping up."""
        if rejoining:
            self._kept_up.pop(name, None)
        elif index >= max(self._goal[1], self._index):
            self._kept_up[name] = self._raft.raftCurrentTerm, pinned.now()

    def add(self, name: str, seat: Seat) -> None:
        """Let a coordinator join. Nothing happens if it has this seat already.

        Raises:
            Refused: Nothing has changed. With ``not-leader`` and ``changing``, ask again.
        """
        self._check_may_change()
        seats = self.current.seats
        existing = seats.get(name)
        if existing is not None and existing.role != "leaving":
            if (existing.raft, existing.http) == (seat.raft, seat.http):
                return
            raise Refused("exists", f"{name} is in the group already, at {existing.http}; remove it first")
        if leaving := self.current.having("leaving"):
            raise Refused("changing", f"{leaving[0]} is being removed")
        if joining := self.current.having("joining"):
            raise Refused("one-at-a-time", f"{joining[0]} has not caught up yet; start it, or remove it")
        if len(seats) >= COORDINATORS_MAX:
            raise Refused("too-many", f"a group can have at most {COORDINATORS_MAX} coordinators; remove one first")
        for other, other_seat in seats.items():
            if taken := {seat.raft, seat.http} & {other_seat.raft, other_seat.http}:
                raise Refused("exists", f"{min(taken)} is an address of {other}")
        self._append(name, replace(seat, role="joining", added=True))

    def remove(self, name: str) -> None:
        """Let a coordinator leave. Nothing happens if it has no seat, or is leaving.

        Raises:
            Refused: Nothing has changed. With ``not-leader`` and ``changing``, ask again.
        """
        self._check_may_change()
        seat = self.current.seats.get(name)
        if seat is None or seat.role == "leaving":
            return
        staying = [voter for voter in self.current.having("voter") if voter != name]
        if not staying:
            raise Refused("last-coordinator", f"{name} is the only coordinator that votes; add another one first")
        behind = [voter for voter in staying if not self._keeps_up(voter)]
        if seat.role == "voter" and 2 * len(behind) >= len(staying):  # Rule 4.
            if pinned.now() - self._applied_at < self._timing.leader_fallback:
                raise Refused("changing", "too few coordinators have responded yet; try again")
            problem = f"without {name} there would be no quorum, because {', '.join(behind)} is down or behind"
            raise Refused("would-lose-quorum", f"{problem}; start or remove that one first")
        if name == self._me:  # Rule 5.
            pinned.step_down(self._raft)
            pinned.hold_election(self._raft, 4 * self._timing.election_max)
            raise Refused("not-leader", f"{name} has stepped down, so that the next leader can remove it")
        self._append(name, replace(seat, role="leaving"))

    def advance(self) -> None:
        """After each tick: promote a new member that has caught up, or drop one that knows it is leaving."""
        self.follow()
        raft = self._raft
        now = pinned.now()
        if now - self._goal[0] > self._timing.election_min:
            self._goal = now, raft.raftCommitIndex
        if not self.current.version or not self._may_change():
            return
        for name, seat in self.current.seats.items():
            if seat.role == "joining" and self._keeps_up(name):
                self._append(name, replace(seat, role="voter"))
                return
            if seat.role == "leaving":
                knows = pinned.match_index_of(raft).get(pinned.Member(name), 0) >= self._index
                if knows or now - self._applied_at > self._timing.connection:
                    self._append(name, None)
                    return

    def _may_change(self) -> bool:
        """Whether this leader may start a change (rules 1 and 2)."""
        return self.is_committed and bool(self._raft.leads)

    def _check_may_change(self) -> None:
        if not self._raft._isLeader():  # noqa: SLF001 - the library's own name
            raise Refused("not-leader", "only the leader changes the group")
        if not self._may_change():
            raise Refused("changing", "the last change of the group is not committed yet")

    def _keeps_up(self, name: str) -> bool:
        term, at = self._kept_up.get(name, (0, -math.inf))
        lately = term == self._raft.raftCurrentTerm and pinned.now() - at < self._timing.leader_fallback
        return name == self._me or lately

    def _append(self, name: str, seat: Seat | None) -> None:
        logger.info("coordinator %s is %s", name, "out of the group" if seat is None else f"now: {seat.role}")
        if seat is None or seat.role != "voter":
            self._kept_up.pop(name, None)
        log = pinned.log_of(self._raft)
        log.add(encode_members(self.current.changed(name, seat)), log[-1][1] + 1, self._raft.raftCurrentTerm)
        log.sync()  # The next tick counts this copy, and it may be the only one that a majority needs.
        self.follow()

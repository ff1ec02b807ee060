"""Changes the members of a running group, one at a time. The library's own way to do that stays off.

An entry of the log names all members. Each coordinator goes by the newest such entry that it has, committed or not, and so
by an older one again if that entry is cut off. Without one it goes by its snapshot, and else by the group's founders.

1. *One voter at a time.* Then each majority of the old voters meets each majority of the new ones. So a leader begins a
   change only when the one before is committed.
2. *An entry of its own term first.* A leader cannot see a change that an earlier leader has begun with a minority. Two such
   changes of the same group may have majorities that do not meet. Once the leader has committed an entry of its own term,
   the unseen change can win no election any more.
3. *A newcomer counts only when it has caught up.* It is `joining` until then: it gets the log, and is in no majority.
4. *No change costs the quorum.* A voter is removed only if most of the remaining ones keep up with the leader.
5. *A leader does not remove itself.* It steps down, and the next one does it.
6. *A coordinator hears that it is `leaving` only when that is committed.* It never stands for election after that. If it heard
   earlier and the leader died, its longer log would also keep it from voting for those who need its vote.
7. *A stranger is heard if it knows a later version of the group.* A coordinator that was down for long may know none of
   today's members. One that was removed meanwhile knows only an earlier version, so nobody listens to it.
8. *A removal revokes the certificates of that id.* A removed coordinator could lie about its version, or wait until its id is
   used again. So the group counts the removals of each id, and a certificate names the count at which it was made: its
   generation. That needs no clock and no list of keys, and one that was down for long still accepts the id's next holder.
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
        timing: Clocks.
    """

    def __init__(self, raft: Any, founders: Members, contacts: Collection[str], timing: RaftTiming) -> None:  # noqa: ANN401 - the library is untyped
        self._raft = raft
        self._me: str = raft.selfNode.id
        self._founders = founders
        self._contacts = contacts
        self._timing = timing
        self.current = founders
        self._index = 0
        """Of the entry that `current` comes from; 0: it is older than the log."""
        self._read = (0, 0)
        """Index and term of the last entry that was looked at."""
        self._told: tuple[Members, bool, int] | None = None
        self._told_at = 0.0
        """When the library was last told of the members. Followers need a moment to answer after that."""
        self._goal = (-math.inf, 0)
        """A moment ago, and the commit index then. Whoever has that entry keeps up."""
        self._kept_up: dict[str, tuple[int, float]] = {}
        """Id -> term and time of its last acknowledgement that has reached the goal."""

    @property
    def role(self) -> str | None:
        """This coordinator's; None: it has no seat."""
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
        """Go by what the log says now. Call this whenever it may have changed."""
        raft, (index, term) = self._raft, self._read
        log, read = pinned.log_of(raft), pinned.entry_at(raft, index)
        if read is not None and read[2] == term:
            found = newest_in(log[index - log[0][1] + 1 :]) or (self._index, self.current)
        else:
            found = newest_in(log[:]) or (0, raft.store.members or self._founders)
        self._index, self.current = found
        self._read = log[-1][1:]
        if self._told != (state := (self.current, self.is_committed, raft.raftCurrentTerm)):
            self._told, self._told_at = state, pinned.now()
            voters = [name for name in self.current.having("voter") if name != self._me]
            pinned.set_members(raft, voters, self._listeners())

    def _listeners(self) -> list[str]:
        """Those who get the log and do not count (rules 3 and 6)."""
        leaving = self.current.having("leaving") if self.is_committed else []
        return [name for name in (*self.current.having("joining"), *leaving) if name != self._me]

    # As a leader.

    def acknowledged(self, name: str, index: int, *, rejoining: bool) -> None:
        """A follower has the log up to this entry. While it is rejoining it gives no vote, so it does not keep up."""
        if rejoining:
            self._kept_up.pop(name, None)
        elif index >= max(self._goal[1], self._index):
            self._kept_up[name] = self._raft.raftCurrentTerm, pinned.now()

    def add(self, name: str, seat: Seat) -> None:
        """Let a coordinator join. Nothing happens if it has this seat already.

        Raises:
            Refused: Nothing has changed. With ``not-leader`` and ``changing``, ask again.
        """
        self._demand_turn()
        seats = self.current.seats
        had = seats.get(name)
        if had is not None and had.role != "leaving":
            if (had.raft, had.http) == (seat.raft, seat.http):
                return
            raise Refused("exists", f"{name} is in the group already, at {had.http}; remove it first")
        if leaving := self.current.having("leaving"):
            raise Refused("changing", f"{leaving[0]} is being removed")
        if joining := self.current.having("joining"):
            raise Refused("one-at-a-time", f"{joining[0]} has not caught up yet; start it, or remove it")
        if len(seats) >= COORDINATORS_MAX:
            raise Refused("too-many", f"at most {COORDINATORS_MAX} coordinators form a group; remove one first")
        for other, each in seats.items():
            if taken := {seat.raft, seat.http} & {each.raft, each.http}:
                raise Refused("exists", f"{min(taken)} is an address of {other}")
        self._append(name, replace(seat, role="joining", added=True))

    def remove(self, name: str) -> None:
        """Let a coordinator leave. Nothing happens if it has no seat, or is leaving.

        Raises:
            Refused: Nothing has changed. With ``not-leader`` and ``changing``, ask again.
        """
        self._demand_turn()
        seat = self.current.seats.get(name)
        if seat is None or seat.role == "leaving":
            return
        staying = [each for each in self.current.having("voter") if each != name]
        if not staying:
            raise Refused("last-coordinator", f"{name} is the only coordinator that votes; add another one first")
        behind = [each for each in staying if not self._keeps_up(each)]
        if seat.role == "voter" and 2 * len(behind) >= len(staying):  # Rule 4.
            if pinned.now() - self._told_at < self._timing.leader_fallback:
                raise Refused("changing", "the coordinators have yet to answer")
            problem = f"without {name} there would be no quorum, because {', '.join(behind)} is down or behind"
            raise Refused("would-lose-quorum", f"{problem}; start or remove that one first")
        if name == self._me:  # Rule 5.
            pinned.step_down(self._raft)
            pinned.hold_election(self._raft, 4 * self._timing.election_max)
            raise Refused("not-leader", f"{name} has stepped down, so that the next leader can remove it")
        self._append(name, replace(seat, role="leaving"))

    def advance(self) -> None:
        """After each tick: let a newcomer vote that has caught up, and drop a seat whose coordinator knows that it leaves."""
        self.follow()
        raft, now = self._raft, pinned.now()
        if now - self._goal[0] > self._timing.election_min:
            self._goal = now, raft.raftCommitIndex
        if not self.current.version or not self._has_turn():
            return
        for name, seat in self.current.seats.items():
            if seat.role == "joining" and self._keeps_up(name):
                self._append(name, replace(seat, role="voter"))
                return
            if seat.role == "leaving":
                knows = pinned.match_index_of(raft).get(pinned.Member(name), 0) >= self._index
                if knows or now - self._told_at > self._timing.connection:
                    self._append(name, None)
                    return

    def _has_turn(self) -> bool:
        """Rules 1 and 2."""
        return self.is_committed and bool(self._raft.leads)

    def _demand_turn(self) -> None:
        if not self._raft._isLeader():  # noqa: SLF001 - the library's own name
            raise Refused("not-leader", "only the leader changes the group")
        if not self._has_turn():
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

"""A Raft simulation in which an operator keeps adding and removing coordinators at the worst moments.

Startup settings are never updated, and a removed coordinator keeps running until its id is added again. A `Seat` is
one coordinator's entry in the versioned membership. In addition to the invariants of `World`:

* No two coordinators commit different entries at the same index.
* Any coordinator that could win an election has every committed entry. This detects a loss before that election.
* A new coordinator is promoted to voter only once it has caught up and grants votes.
* At the end, all members agree on the membership, and every change is complete.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordinator.runtime.raft.journal import JournalPoisoned
from coordinator.runtime.raft.pinned import entry_at, log_of
from coordinator.runtime.raft.seats import Members, Seat
from protocol.errors import Refused
from simulations.components.raft.members import GuardedMember
from simulations.components.raft.world import World, last
from simulations.world.storage.log_disk import ProcessDied

if TYPE_CHECKING:
    from simulations.components.raft.world import Options, Outcome

MACHINES: Final = 5
ROUND_CHANCE: Final = 12
"""One step in this many ticks all members and delivers all messages. Otherwise five would rarely elect a leader."""


class ChangingWorld(World):
    """The first `Options.size` machines form the initial group. The others wait to be added."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options, MACHINES)
        self.founders = self.names[: options.size]
        self._newcomers = set(self.names[options.size :])
        self._cut: set[tuple[str, str]] = set()
        self._hello: dict[tuple[str, str], int] = {}
        """(Source, target) -> the version of the group that the source knew when they connected."""
        self._committed: dict[int, tuple[bytes, int, int]] = {}
        self._agreed = Members(seats=dict.fromkeys(self.founders, Seat()))
        """The newest version that is known to be committed."""

    def link(self, a: str, b: str, *, up: bool) -> None:
        """Restore or cut a link. As in the real transport, both memberships must allow the connection."""
        if up:
            self._cut.discard((min(a, b), max(a, b)))
            self._connect(a, b)
        else:
            self._cut.add((min(a, b), max(a, b)))
            super().link(a, b, up=False)

    def _connect(self, a: str, b: str) -> None:
        key = min(a, b), max(a, b)
        if key in self._cut or a not in self.members or b not in self.members:
            return
        membership_a = self.members[a].raft.membership
        membership_b = self.members[b].raft.membership
        if not self._links.get(key):
            if b not in membership_a.peers and a not in membership_b.peers:
                return
            self._hello[a, b] = membership_a.current.version
            self._hello[b, a] = membership_b.current.version
        super().link(a, b, up=membership_a.admits(b, self._hello[b, a]) and membership_b.admits(a, self._hello[a, b]))

    def change(self, leader: str, name: str, *, add: bool) -> str:
        """Request a membership change. Return the error code, or "" if it is accepted."""
        membership = self.members[leader].raft.membership
        try:
            if add:
                membership.add(name, Seat(raft=name, http=name))
            else:
                membership.remove(name)
        except Refused as refusal:
            return refusal.code
        except ProcessDied, JournalPoisoned:
            self.crash(leader, power=True)
            return "died"
        return ""

    def renew(self, name: str) -> None:
        """Start a newcomer with an empty disk under this id."""
        if name in self.members:
            self.crash(name, power=False)
        self._disks[name].wipe()
        self._newcomers.add(name)
        self.restart(name)

    def step(self, *, submit: bool, faults: bool) -> None:
        if self.prng.chance(1, ROUND_CHANCE):
            self.round()
        else:
            super().step(submit=submit, faults=faults)
        if faults:
            self._operate()

    def round(self) -> None:
        for a, b in self._pairs():
            self._connect(a, b)
        super().round()

    def _operate(self) -> None:
        leaders = [name for name, member in self.members.items() if member.raft._isLeader()]  # noqa: SLF001
        if not leaders:
            return
        leader = self.prng.pick(leaders)
        name = self.prng.pick(self.names)
        raft = self.members[leader].raft
        before = raft.membership.current
        # Changes that come too early are the dangerous ones.
        if not self.prng.chance(1, 60 if raft.leads and raft.membership.is_committed else 2):
            return
        add = name not in before.seats
        if not add and len(before.having("voter")) <= self.options.voters_min:
            return
        if self.change(leader, name, add=add) or raft.membership.current == before:
            return
        if add and name not in self._agreed.seats and before == self._agreed and name != leader:
            self.renew(name)
        if self.prng.chance(1, 2):
            for other in self.names:
                if other != leader and self.prng.chance(2, 3):
                    self.link(leader, other, up=False)

    def _make(self, name: str) -> GuardedMember:
        names = sorted({*self.founders, name})
        disk = self._disks[name]
        join = name in self._newcomers
        entries = self.options.compact_entries
        return GuardedMember(name, names, self._post, disk, lambda: self.now, entries, join=join)

    def _run(self, name: str, arrived: tuple[str, Any] | None, *, dying: bool = False) -> None:
        raft = self.members[name].raft
        before = raft.membership.current
        super()._run(name, arrived, dying=dying)
        if name not in self.members:
            return
        members = raft.membership.current
        if raft.membership.is_committed and members.version > self._agreed.version:
            self._agreed = members
        if arrived is None and members is not before:
            for voter in set(members.having("voter")) - set(before.having("voter")):
                if voter in self.members and self.members[voter].raft.journal.rejoining:
                    self._violated(f"{voter} counts before it has caught up")
        index = raft.raftCommitIndex
        while (entry := entry_at(raft, index)) is not None and self._committed.get(index) != entry:
            if self._committed.setdefault(index, entry) != entry:
                self._violated(f"{name} has committed another entry {index}")
                break
            index -= 1

    def check(self) -> None:
        super().check()
        rafts = {name: member.raft for name, member in self.members.items() if not member.raft.journal.rejoining}
        # (term, index) of each log's last entry, which Raft compares when granting a vote.
        ends = {name: log_of(raft)[-1][:0:-1] for name, raft in rafts.items()}
        newest = self._committed[max(self._committed)] if self._committed else None
        for name, raft in rafts.items():
            voters = raft.membership.current.having("voter")
            votes = sum(voter in ends and ends[voter] <= ends[name] for voter in voters)
            if not (newest and name in voters and 2 * votes > len(voters)):
                continue
            if newest[1] >= log_of(raft)[0][1] and entry_at(raft, newest[1]) != newest:
                self._violated(f"{name} could be elected without the committed entry {newest[1]}")

    def may_lose(self, leader: str) -> bool:
        """Return whether the group can survive this leader: every possibly active membership has 3+ voters."""
        versions = [self._agreed, self.members[leader].raft.membership.current]
        return all(len(version.having("voter")) >= 3 for version in versions)

    def settled(self) -> bool:
        """Whether all members that run have applied all entries, and no change is under way."""
        for member in self.members.values():
            raft = member.raft
            if raft.leads and raft.raftLastApplied == last(member):
                group = raft.membership.current
                running = {name: self.members[name].raft for name in group.seats if name in self.members}
                return not group.having("leaving") and all(
                    (replica.raftLastApplied, replica.membership.current.version, replica.membership.role)
                    == (raft.raftLastApplied, group.version, "voter")
                    for replica in running.values()
                )
        return False

    def finish(self) -> Outcome:
        """Run the final checks on current members only; removed coordinators need not have caught up."""
        self.check()
        self.outcome.changes = self._agreed.version
        for name in set(self.members) - set(self._agreed.seats):
            self._collect(self.members[name])
            self.members.pop(name).end()
        return super().finish()

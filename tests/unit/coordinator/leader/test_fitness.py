"""Which workers the leader admits and evicts, by what it learns of their commits and their addresses."""

import pytest

from coordinator.leader.context import LeaderContext
from coordinator.leader.effect_leases import EffectLeases
from coordinator.leader.events import Probed
from coordinator.leader.fitness import Fitness
from coordinator.ledger import Ledger
from protocol.control.alerts import DATABASE_UNAVAILABLE, UNREACHABLE_PEER, Alert, Alerts
from protocol.control.messages import Register
from protocol.limits import HEARTBEAT_NS, SUSPECT_NS

CANNOT_COMMIT = [Alert(kind=DATABASE_UNAVAILABLE)]
CANNOT_REACH_LEADER = [Alert(kind=UNREACHABLE_PEER, peer="leader")]


def registration(name, host=""):
    return Register(cluster="shop", participant=name, boot_id=name, address=f"ws://{host or name}:1", agents=())


class Fleet:
    """The workers `a`, `b` and `leader`, which all send heartbeats."""

    def __init__(self):
        self.now = 0
        self.leader_commits = True
        self.unreachable = set()
        self.busy = set()
        self.alerts = {}
        self.renewed_at = {}
        self.context = LeaderContext(Ledger("shop"), client="leader.1", lease_ns=0, in_database=True)
        self.context.ledger.state.leader = "leader"
        self.fitness = Fitness(self.context, lambda _: self.leader_commits)
        self.effect_leases = EffectLeases(self.context, needed=True, is_sole_leader=lambda _: self.leader_commits)
        for session, name in enumerate(["a", "b", "leader"], 1):
            self.context.leases.attach(name, session, session, 0)
            self.fitness.attached(session, registration(name), 0)

    def answer_probes(self):
        for probe in self.context.take_effects():
            found = "" if probe.address in {f"ws://{name}:1" for name in self.unreachable} else "listens"
            self.fitness.answered(Probed(session=probe.session, address=probe.address, found=found), self.now)

    def evicted_within(self, seconds):
        evicted = set()
        for _ in range(2 * seconds):
            self.now += HEARTBEAT_NS
            self.context.leases.silent(self.now)
            for lease in self.context.leases.all():
                self._hear(lease)
            for lease, _ in self.fitness.check(self.now):
                assert self.now - self.renewed_at[lease.participant] >= SUSPECT_NS, "a renewal was still valid"
                evicted.add(lease.participant)
            self.answer_probes()
        return evicted

    def _hear(self, lease):
        self.fitness.reported(lease.session, Alerts().plus(self.alerts.get(lease.participant, ())), self.now)
        if lease.participant in self.busy:
            self.fitness.busy(lease.session, self.now)
        self.effect_leases.renew(lease, self.now, self.now)
        if self.context.take_effects():
            self.renewed_at[lease.participant] = self.now


@pytest.mark.parametrize(
    ("trouble", "evicted"),
    [
        ({"alerts": {"a": CANNOT_COMMIT}}, {"a"}),
        ({"alerts": {"leader": CANNOT_COMMIT}}, {"leader"}),
        ({"alerts": dict.fromkeys(["a", "b", "leader"], CANNOT_COMMIT)}, set()),
        ({"unreachable": {"a"}}, {"a"}),
        ({"unreachable": {"a"}, "busy": {"a"}}, set()),
        ({"unreachable": {"a", "b"}}, set()),
        ({"alerts": {"a": CANNOT_REACH_LEADER}}, set()),
        ({"alerts": {"a": CANNOT_REACH_LEADER, "b": CANNOT_REACH_LEADER}}, {"leader"}),
    ],
)
def test_only_a_problem_of_its_own_evicts_a_worker_and_only_after_the_timeout(trouble, evicted):
    fleet = Fleet()
    assert not fleet.evicted_within(20)
    vars(fleet).update(trouble)
    assert not fleet.evicted_within(15)
    assert fleet.evicted_within(8) == evicted


def test_short_problems_do_not_add_up():
    fleet = Fleet()
    for _ in range(3):
        fleet.alerts = {"a": CANNOT_COMMIT}
        fleet.unreachable = {"b"}
        assert not fleet.evicted_within(12)
        fleet.alerts = {}
        fleet.unreachable = set()
        assert not fleet.evicted_within(1)


def test_a_leader_that_cannot_commit_renews_no_lease_and_gives_workers_the_whole_timeout_afterwards():
    fleet = Fleet()
    fleet.alerts = {"a": CANNOT_COMMIT}
    fleet.leader_commits = False
    assert not fleet.evicted_within(60)
    assert not fleet.renewed_at
    fleet.leader_commits = True
    assert not fleet.evicted_within(15)
    assert fleet.evicted_within(2) == {"a"}


def test_a_worker_is_admitted_once_its_address_answers():
    fleet = Fleet()
    for unreachable, refusal_reason in (({"new"}, "the leader cannot reach new at ws://new:1"), (set(), "")):
        fleet.unreachable = unreachable
        assert fleet.fitness.refusal_reason(registration("new"), 0) is None
        fleet.answer_probes()
        assert fleet.fitness.refusal_reason(registration("new"), 0) == refusal_reason
    assert fleet.fitness.was_contacted(0)


def test_an_address_at_which_another_worker_answers_is_refused():
    assert "is the address of a" in Fleet().fitness.refusal_reason(registration("new", host="a"), 0)

"""`coordinator.Ledger` has the methods of its released version, and the parts that a leader needs."""

import coordinator
from coordinator.ledger import ConfigureCommand, LeadCommand, PinCommand
from coordinator.policy import PolicySettings
from tests.unit.coordinator.ledger.ledger_rig import Log


def test_the_ledger_exposes_the_queries_of_its_components():
    ledger = coordinator.Ledger("shop")
    log = Log(ledger)
    log.do(LeadCommand, coordinator="c1")
    log.do(ConfigureCommand, policy=PolicySettings(recovery="off"))
    log.members("a", "b")
    log.start()
    for name in "ab":
        log.report(1, name)
    log.seal(1)
    assert [epoch.epoch for epoch in ledger.open_epochs()] == [1]
    log.commit(1)
    assert log.do(PinCommand, epoch=1, name="monday")["ok"]
    log.register("c")

    a, b, c = ledger.participants()
    assert a.id == "a"
    assert b.id == "b"
    assert c.id == "c"
    assert ledger.participants.all() == (a, b, c), "a leader asks the part"
    assert ledger.by_session(b.session) is b
    assert ledger.host_of("w/b") == "b"
    assert [member.id for member in ledger.wanted_members()] == ["a", "b", "c"]
    assert ledger.topology_is_stale is True
    assert ledger.lost_members() == ()
    assert ledger.newest_committed() is ledger.epoch(1)
    assert ledger.open_epochs() == ()
    assert ledger.recovery_epoch == 1
    assert ledger.descends_from(1) is True
    assert ledger.savepoint("monday").epoch == 1
    assert ledger.names_of(1) == ("monday",)
    assert ledger.kept_epochs() == (1,)
    assert ledger.rollback is None
    assert ledger.incarnation_begun is True
    assert ledger.rollbacks_in_a_row(0) == 0
    assert ledger.ancestry.incarnation == 1
    assert ledger.elsewhere("a") == {}
    assert ledger.names_since(1, ["w/a"]) == {}
    assert ledger.given_up_since(1) == frozenset()

"""Takes a ledger through rollbacks, and through the return of a participant."""

from __future__ import annotations

from coordinator.ledger import (
    ConfigureCommand,
    FenceCommand,
    RestoredCommand,
    RestoredNote,
    RollbackCommand,
)
from coordinator.policy import PolicySettings
from protocol.channels.resumption import Resumption
from protocol.epochs.digests import digest
from protocol.epochs.ledger_copy import Numbers
from protocol.members import StreamEnd
from tests.support.fakes.coordinator_world import SECOND
from tests.unit.coordinator.ledger.ledger_rig import MANIFEST, cluster

NOW = 1_800_000_000 * SECOND
NOTHING = Numbers(0, 0, 0, 0)


def recovering(*names, **policy):
    """A cluster with one committed epoch, recovery on."""
    log = cluster(*names, recovery="auto", **policy)
    commit(log, 1)
    return log


def commit(log, epoch, manifest=MANIFEST, previous=""):
    assert log.start()["epoch"] == epoch
    for member in log.ledger.state.topology.members:
        log.report(epoch, member.id, incarnation=log.ledger.state.incarnation)
    assert log.seal(epoch, manifest, previous)["ok"]
    assert log.commit(epoch, manifest)["ok"]


def roll_back(log, epoch=None, **fields):
    state = log.ledger.state
    wanted = {
        "incarnation": state.incarnation + 1,
        "epoch": log.ledger.lineage.recovery_epoch if epoch is None else epoch,
        "membership": state.membership,
        "cause": "p is lost",
        "fences": ("store",),
    }
    return log.do(RollbackCommand, **{**wanted, **fields})


def fence(log, name="store"):
    return log.do(FenceCommand, incarnation=log.ledger.state.incarnation, fence=name)


def restored(log, *names, incarnation=None, **fields):
    state = log.ledger.state
    notes = tuple(
        RestoredNote(
            **{"participant": name, "session": state.participants[name].session, "state": digest(b"s"), **fields}
        )
        for name in names
    )
    return log.do(RestoredCommand, incarnation=incarnation or state.incarnation, restored=notes)


def begin(log, *names):
    fence(log)
    restored(log, *names)


STREAMS = (StreamEnd("b", 2, 40, 50),)


def turned(*names):
    log = cluster()
    log.do(ConfigureCommand, policy=PolicySettings(recovery="auto", durability="turn"))
    for name in names:
        assert log.register(name, durability="turn")["ok"]
    assert log.topology()["ok"]
    return log


def come_back(log, name, boot="boot-2", **fields):
    told = {"session": 1, "line": 1, "incarnation": log.ledger.state.incarnation, "streams": STREAMS, **fields}
    return log.register(name, boot=boot, durability="turn", resumes=Resumption(**told))

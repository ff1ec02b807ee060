"""Savepoints compared with a dictionary: whatever happens to the epochs, a name stands for the one that it was last
given to.
"""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.ledger import Ledger, PinCommand, UnpinCommand
from protocol.epochs.digests import digest
from tests.unit.coordinator.ledger.ledger_rig import cluster
from tests.unit.coordinator.ledger.rollback_rig import commit, fence, restored, roll_back

NAMES = st.sampled_from(["a", "b", "c", "d"])
STEPS = st.one_of(
    st.tuples(st.just("pin"), NAMES, st.integers(1, 12)),
    st.tuples(st.just("pin"), NAMES, st.integers(1, 12)),
    st.tuples(st.just("unpin"), NAMES, st.just(0)),
    st.tuples(st.just("commit"), st.just(""), st.just(0)),
    st.tuples(st.just("abort"), st.just(""), st.integers(1, 4)),
    st.tuples(st.just("go back"), st.just(""), st.integers(1, 12)),
    st.tuples(st.just("reload"), st.just(""), st.just(0)),
)


@settings(max_examples=150, deadline=None)
@given(st.lists(STEPS, max_size=40))
def test_a_savepoint_name_follows_its_last_update_and_retains_its_epoch(steps):
    """With a history of two ended epochs, so that much is forgotten."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coordinator.ledger.epochs.EPOCH_HISTORY_MAX", 2)
        patch.setattr("coordinator.ledger.savepoints.SAVEPOINTS_MAX", 3)
        log = cluster("p", recovery="auto")
        names: dict[str, int] = {}
        committed: set[int] = set()
        for what, name, number in steps:
            state = log.ledger.state
            if what == "pin":
                result = log.do(PinCommand, epoch=number, name=name)
                is_there = number in committed and number in state.epochs
                fits = name in names or len(names) < 3
                assert result["ok"] == (names[name] == number if name in names else is_there and fits)
                if result["ok"]:
                    names[name] = number
            elif what == "unpin":
                assert log.do(UnpinCommand, name=name)["ok"] == (name in names)
                names.pop(name, None)
            elif what == "commit":
                commit(log, state.epoch + 1, digest(b"%d" % state.epoch), state.sealed_manifest)
                committed.add(state.epoch)
            elif what == "abort":
                for _ in range(number):
                    log.start()
                    log.abort(log.ledger.state.epoch)
            elif what == "go back" and number in committed and number in state.epochs:
                assert roll_back(log, number, automatic=False)["ok"]
                fence(log)
                restored(log, "p")
            elif what == "reload":
                dump = log.ledger.dump()
                log.ledger = Ledger("shop")
                log.ledger.load(dump)
                assert log.ledger.dump() == dump
            state = log.ledger.state
            assert {savepoint: record.epoch for savepoint, record in state.savepoints.items()} == names
            for epoch in {*names.values(), log.ledger.lineage.recovery_epoch} - {0}:
                assert state.epochs[epoch].state == "committed", "what can be gone back to is there"
                assert log.ledger.savepoints.names_of(epoch) == tuple(
                    sorted(other_name for other_name in names if names[other_name] == epoch)
                )
            assert log.ledger.savepoints.epochs() == tuple(sorted(set(names.values())))
            assert len(state.epochs) <= 2 + 3 + 2

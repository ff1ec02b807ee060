"""The oracle for refusals (I56) has the list that the manual has, and an operator meets the races that the leader waits
out.
"""

import re
from pathlib import Path

import pytest

from coordinator.leader import events
from coordinator.leader.rollbacks import Rollbacks
from coordinator.runtime.api.operations import Operations
from docs.generate.text import sections
from simulations.options import Fault, Options, Run, decode_run, encode_run
from simulations.oracles.refusals import EVERYWHERE, LISTED
from simulations.run import run
from simulations.world.event_queue import MS, SECOND

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(120)]

MANUAL = (Path(__file__).parents[2] / "docs/reference/http-api.md").read_text(encoding="utf-8")
HANDLERS = {
    events.EpochTriggered: Operations.trigger,
    events.AbortRequested: Operations.abort,
    events.RestoreRequested: Operations.restore,
    events.PinRequested: Operations.pin,
    events.UnpinRequested: Operations.unpin,
    events.ForgetRequested: Operations.forget,
}
OF_ALL_ROUTES = {"busy", "unknown"}
OF_THE_RESTORE_CHECK = {"input-missing", "input-reordered", "incompatible", "preview-changed", "cancellations-lost"}
"""The route refuses these before the leader, whose refusals the oracle checks, gets the request."""
OF_A_BACKUP = {"epoch-committed"}
"""No simulated store is restored from a copy."""


def test_the_oracle_and_the_manual_list_the_same_refusals():
    assert LISTED.keys() == HANDLERS.keys()
    for request, handler in HANDLERS.items():
        documented = sections(handler)[1].get("Refusals", {})
        assert (
            LISTED[request].keys() - OF_ALL_ROUTES
            == documented.keys() - OF_ALL_ROUTES - OF_A_BACKUP - OF_THE_RESTORE_CHECK
        ), request
        assert [sentence for sentence in documented.values() if sentence not in MANUAL] == []
    explained = set(re.findall(r"^\| `([a-z-]+)` \| \d{3}", MANUAL, re.MULTILINE))
    assert {*OF_ALL_ROUTES, *EVERYWHERE} - {"not-leader"} <= explained  # for that one the API asks the leader


def asking(point, at_ns=SECOND, seed=1):
    options = Options(
        seed=seed,
        nodes=2,
        coordinators=1,
        recovery=True,
        refusals=True,
        interval_ns=500 * MS,
        faults_ns=2 * SECOND,
        tick_ns=500 * MS,
    )
    what = Run(options=options, faults=[Fault(kind="ask", at_ns=at_ns, point=point, other="restore", rate=1)])
    return run(decode_run(encode_run(what)))


@pytest.mark.parametrize("seed", range(3))
def test_a_restore_waits_for_a_seal_that_is_being_proposed(seed):
    outcome = asking("seal.before_propose", seed=seed)
    assert outcome.ok, outcome.text
    assert outcome.fired["ask"] == outcome.probes["request.done"] == 1
    assert "operator.overtaken" not in outcome.probes


def test_a_restore_that_another_entry_overtakes_is_done():
    for seed in range(10):  # the seed says which of the two entries reaches the log first
        outcome = asking("entry.topology.proposed", 0, seed)
        assert outcome.ok, outcome.text
        assert outcome.fired["ask"] == 1
        assert outcome.probes["request.done"] == 1
        if "operator.overtaken" in outcome.probes:
            return
    pytest.fail("no restore was overtaken")


def test_a_request_that_is_never_answered_fails_the_run(monkeypatch):
    monkeypatch.setattr(Rollbacks, "requested", lambda self, event: None)
    monkeypatch.setattr("simulations.oracles.refusals.ANSWER_NS", SECOND)
    outcome = asking("seal.before_propose")
    assert outcome.invariant == "I56"
    assert "neither done nor refused" in outcome.text

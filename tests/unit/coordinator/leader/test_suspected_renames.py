"""Which registrations look like a renamed kind. Each letter is a kind, and workers are called w0, w1 and so on."""

import pytest

from coordinator.leader.renamed_kinds import suspected_rename
from coordinator.ledger.records import LEFT, LOST, MEMBER, LedgerState, ParticipantRecord
from protocol.control.messages import Register

A_TO_N = "the new kind n seems to replace a"


def cluster(live=(), lost=(), replaced=()):
    state = LedgerState(cluster="shop")
    for status, programs in ((MEMBER, live), (LOST, lost), (LEFT, replaced)):
        for kinds in programs:
            number = len(state.participants)
            record = ParticipantRecord(id=f"w{number}", session=number, boot_id="1", state=status, hosts=tuple(kinds))
            state.participants[record.id] = record
            if status != LEFT:
                state.topology.members += (record.member(),)
    return state


def worker(hosts, participant="new", **fields):
    return Register(cluster="shop", participant=participant, boot_id="2", hosts=tuple(hosts), **fields)


RENAMES = {
    "same id": (cluster(["b"], lost=["a"]), worker("n", "w1")),
    "shared kind": (cluster(["ab", "c"]), worker("nb")),
    "nobody is live": (cluster(lost=["a"]), worker("n")),
    "only a client is live": (cluster([""], lost=["a"]), worker("n")),
    "an earlier version lacked it": (cluster(["ab"], replaced=["b"]), worker("nb")),
    "declared agent": (cluster(["ab"]), worker("b", agents=("n/main",))),
    "renamed_from": (cluster(["a"]), worker("an", renamed_from={"n": ("a",)})),
    "another kind is listed as new": (cluster(["ab"]), worker("nmb", new_kinds=("m",))),
}
DEPLOYS = {
    "first worker": (cluster(), worker("an", renamed_from={"n": ("a",)})),
    "added kind": (cluster(["a"]), worker("an")),
    "removed kind": (cluster(["ab"]), worker("a")),
    "added after a removal": (cluster(["a"], replaced=["ab"]), worker("an")),
    "added after a failed canary": (cluster(["a"], lost=["ab"]), worker("an")),
    "reverted replacement": (cluster(["nb"], replaced=["ab"]), worker("ab")),
    "new service": (cluster(["a"], lost=["b"]), worker("n")),
    "one service of a fleet grows": (cluster(["ac", "bc"]), worker("bcn")),
    "one service of a stopped fleet grows": (cluster(lost=["a", "b"]), worker("bn")),
    "takes the other kind": (cluster(["ab"]), worker("nb", kinds=("a",))),
    "listed as new": (cluster(["ab"]), worker("nb", new_kinds=("n",))),
    "malformed catalog": (cluster(["a"]), worker("n", catalog="not base64")),
}


@pytest.mark.parametrize("case", RENAMES)
def test_a_rename_is_described(case):
    assert suspected_rename(*RENAMES[case]) == A_TO_N


@pytest.mark.parametrize("case", DEPLOYS)
def test_an_ordinary_deploy_passes(case):
    assert suspected_rename(*DEPLOYS[case]) == ""


def test_a_kind_whose_agents_were_deleted_may_be_replaced():
    state = cluster(replaced=["a"])
    assert suspected_rename(state, worker("n", "w0")) == A_TO_N
    state.retired_kinds = ("a",)
    assert suspected_rename(state, worker("n", "w0")) == ""

"""`cleancut recover` keeps a changed Raft group, unless the operator has written another one into the settings."""

from pathlib import Path

import pytest

from coordinator.config import Address, CoordinatorConfig, PeerConfig, TlsConfig
from coordinator.ledger import Ledger
from coordinator.runtime.disasters.copies import copy_of
from coordinator.runtime.disasters.recorded_group import group_in, group_to_recover, with_group
from coordinator.runtime.raft.seats import Members, Seat

# The founders were c1, c2 and c3. Then c4 has replaced c2.
SEATS = {f"c{n}": Seat(raft=f"127.0.0.1:750{n}", http=f"127.0.0.1:740{n}", added=n == 4) for n in (1, 3, 4)}
RECORDED = Members(version=4, seats=SEATS, removals={"c2": 1})


def settings(number, group, *, join=False):
    peers = {
        f"c{n}": PeerConfig(raft=Address("127.0.0.1", 7500 + n), http=Address("127.0.0.1", 7400 + n)) for n in group
    }
    path = Path("unused")
    tls = TlsConfig(ca=path, cert=path, key=path)
    return CoordinatorConfig(
        id=f"c{number}", cluster="shop", data_dir=path, store="s", secret_file=path, tls=tls, peers=peers, join=join
    )


@pytest.mark.parametrize(
    ("configs", "expected"),
    [
        pytest.param([], RECORDED, id="no settings here"),
        pytest.param([settings(1, (1, 2, 3))], RECORDED, id="a founder's"),
        pytest.param([settings(4, (1, 2, 3, 4), join=True)], RECORDED, id="a newcomer's"),
        pytest.param([settings(1, (1, 3, 4))], RECORDED, id="brought up to date"),
        pytest.param([settings(1, (1, 3, 5)), settings(2, (1, 2, 3))], None, id="rewritten, beside a removed one"),
        pytest.param([settings(1, (1,))], None, id="reduced to one"),
    ],
)
def test_which_group_continues(configs, expected):
    assert group_to_recover(RECORDED, configs) == expected


def test_the_group_in_a_copy_does_not_change_its_ledger():
    original = Ledger("shop")
    copy = with_group(copy_of(original.state), RECORDED)
    assert group_in(copy) == RECORDED
    loaded = Ledger("shop")
    loaded.load(copy.ledger)
    assert loaded.dump() == original.dump()

"""What the store says about later incarnations."""

import pytest

from coordinator.leader.fences import StoreFence
from participant.runtime.shared.lease import is_fenced
from protocol.ids import cluster_name
from protocol.storage.memory import MemoryStore


class ListsLate(MemoryStore):
    def list(self, prefix):
        return iter(())


@pytest.mark.parametrize(
    ("kind", "fences", "fenced"),
    [
        (MemoryStore, [], False),
        (MemoryStore, [2, 3], False),
        (MemoryStore, [3, 4], True),
        (MemoryStore, [2, 120], True),
        (ListsLate, [4], True),
    ],
)
def test_any_later_fence_counts_also_after_a_gap_or_before_it_is_listed(kind, fences, fenced):
    store = kind(cluster_name("shop"))
    for incarnation in fences:
        StoreFence(store, cluster_name("shop")).raise_to(incarnation, 0)
    assert is_fenced(store, 3) == fenced

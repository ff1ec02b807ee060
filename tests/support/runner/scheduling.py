"""Which worker runs which file, so that the cores are busy and no cluster is starved.

Tests of clusters mostly wait, for a lease or an election; simulations, properties and the model only compute. So one
worker computes while the others wait. A worker whose kind has run out takes the other kind.
"""

from xdist.scheduler import LoadFileScheduling

COMPUTING = ("tests/simulation/", "tests/model/", "tests/property/")
LONG_FILES = ("tests/e2e/", "tests/stores/", "tests/frameworks/", "tests/benchmarks/", "tests/typing/", "tests/smoke/")
"""They begin first: a long file that begins last leaves the other workers idle."""
LONGEST = ("tests/e2e/cluster/test_chaos.py", "tests/stores/test_crashes.py")
"""Files with more tests go first, which would put these last: they have few tests, and take minutes."""
SPREAD = ("tests/simulation/test_sim_mutants.py", "tests/simulation/regress/", "tests/model/test_model.py")
"""Long files whose tests share nothing. Any other file stays on one worker, so that its tests can share a cluster."""
KAFKA = "tests/integration/streams/test_kafka"
"""These files stay together, because each worker that runs one of them has to start a broker."""


class ByKindOfWork(LoadFileScheduling):
    def _split_scope(self, nodeid):
        if nodeid.startswith(KAFKA):
            return KAFKA
        return nodeid if nodeid.startswith(SPREAD) else super()._split_scope(nodeid)

    def _assign_work_unit(self, node):
        computes = node is self.nodes[0]

        def rank(unit):
            # Single tests come last: they fill the gaps at the end.
            other_kind = unit.startswith(COMPUTING) != computes
            return other_kind, "::" in unit, not unit.startswith(LONG_FILES), unit not in LONGEST

        self.workqueue.move_to_end(min(self.workqueue, key=rank), last=False)
        super()._assign_work_unit(node)

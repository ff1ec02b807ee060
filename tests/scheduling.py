"""Which worker runs which file, so that the cores are busy and no cluster is starved.

Simulations, properties and the model only compute. A test of a whole cluster needs about half a core, and the tests with
servers mostly wait. So the first worker computes, the fifth waits, and the others run clusters: the load is the same from the
beginning to the end. A worker whose kind has run out takes another kind.
"""

from xdist.scheduler import LoadFileScheduling

COMPUTING = ("tests/simulation/", "tests/model/", "tests/property/")
WAITING = ("tests/integration/with_servers/",)
LONG_FILES = ("tests/e2e/", "tests/stores/", "tests/frameworks/", "tests/benchmarks/", "tests/typing/", "tests/smoke/")
"""They begin first: a long file that begins last leaves the other workers idle."""
LONGEST = ("tests/e2e/test_chaos.py", "tests/stores/test_crashes.py")
"""Files with more tests go first, which would put these last: they have few tests, and take minutes."""
SPREAD = ("tests/simulation/test_sim_mutants.py", "tests/simulation/regress/", "tests/model/test_model.py")
"""Long files whose tests share nothing. Any other file stays on one worker, so that its tests can share a cluster."""


class ByKindOfWork(LoadFileScheduling):
    def _split_scope(self, nodeid):
        return nodeid if nodeid.startswith(SPREAD) else super()._split_scope(nodeid)

    def _assign_work_unit(self, node):
        # The fifth computes when it has nothing left to wait for: one more cluster would slow the other clusters down.
        kinds = {0: [COMPUTING], 4: [WAITING, COMPUTING]}.get(self.nodes.index(node), [LONG_FILES])

        def rank(unit):
            # Single tests come last: they fill the gaps at the end.
            others = [not unit.startswith(kind) for kind in kinds]
            return (
                *others,
                unit.startswith(COMPUTING),
                "::" in unit,
                not unit.startswith(LONG_FILES),
                unit not in LONGEST,
            )

        self.workqueue.move_to_end(min(self.workqueue, key=rank), last=False)
        super()._assign_work_unit(node)

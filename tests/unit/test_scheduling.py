"""The test scheduler builds on private names of pytest-xdist; this shows that they still do what it expects."""

from types import SimpleNamespace

from tests.support.prerequisites import ROOT
from tests.support.runner.scheduling import COMPUTING, LONG_FILES, LONGEST, SPREAD, ByKindOfWork

TESTS = [
    "tests/integration/with_servers/test_short.py::one",
    "tests/integration/with_servers/test_short.py::two",
    "tests/e2e/test_cluster.py::one",
    "tests/e2e/test_cluster.py::two",
    "tests/model/test_model.py::one",
    "tests/model/test_model.py::two",
    "tests/simulation/test_runs.py::one",
]


class Worker:
    shutting_down = False

    def __init__(self, name, tests=TESTS):
        self.tests = tests
        self.gateway = SimpleNamespace(id=name)
        self.given = []

    def send_runtest_some(self, numbers):
        self.given.append([self.tests[number] for number in numbers])

    def shutdown(self):
        self.shutting_down = True


def test_one_worker_starts_with_cpu_bound_files_and_the_other_with_long_files():
    config = SimpleNamespace(getvalue=lambda _: ["2*popen"], option=SimpleNamespace(loadscopereorder=True))
    scheduler = ByKindOfWork(config)
    computing, waiting = workers = Worker("gw0"), Worker("gw1")
    for worker in workers:
        scheduler.add_node(worker)
        scheduler.add_node_collection(worker, TESTS)
    scheduler.schedule()
    assert computing.given == [TESTS[6:], TESTS[4:5]]
    assert waiting.given == [TESTS[2:4], TESTS[:2]]
    for number in (2, 3):
        scheduler.mark_test_complete(waiting, number)
    assert waiting.given[2:] == [TESTS[5:6]], "who has run out of its kind takes the other"


def test_the_longest_file_begins_first_though_it_has_few_tests():
    tests = [*TESTS, f"{LONGEST[0]}::one"]
    config = SimpleNamespace(getvalue=lambda _: ["2*popen"], option=SimpleNamespace(loadscopereorder=True))
    scheduler = ByKindOfWork(config)
    for number in range(2):
        scheduler.add_node(worker := Worker(f"gw{number}", tests))
        scheduler.add_node_collection(worker, tests)
    scheduler.schedule()
    assert worker.given[0] == tests[-1:]


def test_every_scheduled_file_exists():
    assert [path for path in (*COMPUTING, *LONG_FILES, *LONGEST, *SPREAD) if not (ROOT / path).exists()] == []

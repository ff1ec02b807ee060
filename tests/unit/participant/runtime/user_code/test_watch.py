"""What the watch over a suspect's turn takes for a wait."""

from contextvars import ContextVar
from queue import SimpleQueue

from participant.agents.failures.deaths import State
from participant.runtime.user_code import watch


class Slot:
    def __init__(self):
        self.states = []
        self.set_state = self.states.append

    def set_steps(self, steps):
        pass


def test_the_get_of_a_queue_is_a_wait_and_that_of_a_dict_or_a_context_variable_is_none(monkeypatch):
    monkeypatch.setattr(watch, "_install_hooks", lambda: None)  # they would outlast this test
    queue = SimpleQueue()
    queue.put(1)

    def states_in(work):
        slot = Slot()
        watching = watch.Watch(slot, int, bool)
        watching.run(work)
        watching.end()
        return set(slot.states[:-1])

    assert states_in(lambda: ({}.get(1), ContextVar("any").get(None))) == {State.RUNS}
    assert states_in(lambda: queue.get(block=True)) == {State.RUNS, State.WAITS}

"""The search for a recovery line, the rules that force checkpoints, and their oracle, against all combinations."""

from collections import defaultdict, deque
from contextlib import nullcontext
from itertools import product

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Checkpoint,
    Delivering,
    Due,
    Handled,
    Message,
    Send,
    State,
    Store,
    SurvivingState,
)
from simulations.components.strategies.machines.induced import Bcs, Hmnr
from simulations.components.strategies.machines.uncoordinated import Uncoordinated
from simulations.components.strategies.oracle import Oracle
from simulations.components.strategies.traffic import workload
from simulations.world.violations import Violation

ALL = range(3)
MOVES = st.lists(
    st.sampled_from(list(product(["checkpoint", "send", "pass", "take"], ALL, ALL))), min_size=12, max_size=36
)
DOMINO = [
    ("send", 0, 1),
    *[("take", 1, 0), ("checkpoint", 1, 1), ("send", 1, 0), ("take", 0, 1), ("checkpoint", 0, 0), ("send", 0, 1)] * 3,
    ("take", 1, 0),
]


class History:
    """Three machines after some moves. Messages wait until a move takes them."""

    def __init__(self, strategy, moves):
        start = Checkpoint(0, State(0, 0, (0,) * 4, (0,) * 3))
        self.machines = [strategy(who, workload("bank", 3).topology(), start) for who in ALL]
        self.states = [start.state for _ in ALL]
        self.checkpoints = [[start] for _ in ALL]
        self.channels = defaultdict(deque)
        self.sent = {}
        self.handled = {}
        self.oracle = Oracle(3)
        for job, (move, who, other) in enumerate(moves):
            target = None if move == "take" or other == who else other
            waiting = [self.channels[source, who] for source in (other, *ALL) if self.channels[source, who]]
            if move == "checkpoint":
                self.tell(who, Due())
            elif move == "send" or not waiting:
                self.turn(Message(OUTSIDE, who, job + 1, job, 0), target)
            else:
                self.turn(waiting[0].popleft(), target)

    def turn(self, message, target):
        who = message.target
        self.tell(who, Delivering(message))
        state = self.states[who] = self.states[who].after(message, target)
        self.handled[message] = state.turns
        self.oracle.handled(message, state.digest)
        sends = (
            None
            if target is None
            else Message(who, target, state.sent[target], message.job, message.hop + 1, state.digest)
        )
        self.tell(who, Handled(message, sends))

    def tell(self, who, event):
        for effect in self.machines[who].step(event, 0):
            if isinstance(effect, Store):
                self.checkpoints[who].append(Checkpoint(effect.number, self.states[who], effect.messages, effect.clock))
            elif isinstance(effect, Send):
                self.sent[effect.item] = self.states[who].turns
                self.channels[who, effect.item.target].append(effect.item)

    def choices(self, failed=None):
        return [
            sorted(
                {checkpoint.state.turns for checkpoint in self.checkpoints[who]}
                | {0 if who == failed else self.states[who].turns}
            )
            for who in ALL
        ]

    def sent_by(self, line):
        return {message for message, at in self.sent.items() if at <= line[message.source]}

    def handled_by(self, line):
        return {message for message, at in self.handled.items() if message.hop and at <= line[message.target]}

    def consistent_lines(self, failed=None):
        return [line for line in product(*self.choices(failed)) if self.handled_by(line) <= self.sent_by(line)]

    def has_useless_checkpoint(self):
        lines = self.consistent_lines()
        return any(set(own) != {line[who] for line in lines} for who, own in enumerate(self.choices()))

    def recover(self, failed):
        memory = [
            None if who == failed else Checkpoint(-1, self.states[who], self.machines[who].unsaved()) for who in ALL
        ]
        plan = self.machines[0].recover([SurvivingState(self.checkpoints[who], (), memory[who]) for who in ALL])
        return plan, [(plan.line[who].state if who in plan.line else self.states[who]).turns for who in ALL]


@given(st.sampled_from([Uncoordinated, Bcs, Hmnr]), MOVES)
@example(Uncoordinated, DOMINO)
@settings(max_examples=150, deadline=None)
def test_the_recovery_line_is_the_newest_consistent_one_and_crossing_messages_arrive_once(strategy, moves):
    history = History(strategy, moves)
    for failed in ALL:
        lines = history.consistent_lines(failed)
        plan, line = history.recover(failed)
        assert tuple(line) in lines
        assert line == [max(text_line[who] for text_line in lines) for who in ALL]
        assert history.oracle.newest_line(history.choices(failed)) == line
        untouched = [
            message for ends, queue in history.channels.items() if not plan.line.keys() & ends for message in queue
        ]
        assert sorted(plan.messages + untouched, key=repr) == sorted(
            history.sent_by(line) - history.handled_by(line), key=repr
        )


@given(MOVES)
@example(DOMINO)
@settings(max_examples=150, deadline=None)
def test_forced_checkpoints_leave_none_useless_and_the_oracle_sees_one_that_is(moves):
    assert not History(Bcs, moves).has_useless_checkpoint()
    assert not History(Hmnr, moves).has_useless_checkpoint()
    history = History(Uncoordinated, moves)
    with pytest.raises(Violation, match="useless") if history.has_useless_checkpoint() else nullcontext():
        history.oracle.check_useful(history.choices())


def test_the_domino_effect_goes_to_the_start_unless_checkpoints_are_forced():
    assert History(Uncoordinated, DOMINO).recover(0)[1] == [0, 0, 0]
    assert History(Bcs, DOMINO).recover(0)[1] == History(Hmnr, DOMINO).recover(0)[1] == [6, 6, 0]


def test_hmnr_forces_nothing_on_a_participant_that_has_not_sent():
    moves = [("checkpoint", 0, 0), ("send", 0, 1), ("take", 1, 0)]
    assert [len(History(strategy, moves).checkpoints[1]) for strategy in (Bcs, Hmnr)] == [2, 1]

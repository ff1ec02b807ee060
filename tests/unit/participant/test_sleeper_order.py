"""Pages of sleeping agents."""

import random

from participant.runtime.hosting.sleep_order import SleeperOrder


class Counted(set):
    walks = 0

    def __iter__(self):
        self.walks += 1
        return super().__iter__()


def test_pages_are_right_while_agents_come_and_go_and_seldom_look_at_all():
    draw, order, asleep = random.Random(1), SleeperOrder(), Counted(map(str, range(1000)))
    for _ in range(200):
        agent, start = str(draw.randrange(990, 1010)), str(draw.randrange(1000))
        asleep.symmetric_difference_update({agent})
        order.changed(agent)
        assert list(order.after(start, asleep)) == sorted(each for each in set(asleep) if each > start)
    assert asleep.walks < 10

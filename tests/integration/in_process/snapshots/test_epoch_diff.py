"""`epoch diff` shows what has changed, and nothing else."""

from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler, value
from protocol.offline.diff import changes_between, shown_change
from protocol.offline.reader import EpochReader


@dataclass
class Remind:
    text: str
    times: int = 1


class Calendar(Agent, kind="calendar"):
    plans = value(int, default=0)

    @handler
    def on_remind(self, ctx: Context, remind: Remind) -> None:
        self.plans += 1
        for number in range(remind.times):
            ctx.after("1h", Remind(remind.text), key=f"reminder {number}")


async def test_a_timer_that_is_set_again_is_no_change_but_another_or_a_second_one_is(tmp_path):
    epochs = []
    for remind in (Remind("tea"), Remind("tea"), Remind("tea", 2), Remind("cake", 2)):
        async with Participant(hosts=[Calendar], folder=tmp_path) as program:
            await program.call("calendar/ann", remind)
            driver = program._running()
        epochs.append(EpochReader.open(driver.store, driver.machine.newest_epoch))

    def timers(old, new):
        changes = map(shown_change, changes_between(epochs[old], epochs[new]))
        return [change["change"] for change in changes if change["kind"] == "timer"]

    assert [change.path for change in changes_between(epochs[0], epochs[1])] == [("plans",)]
    assert timers(1, 2) == ["added"]
    assert timers(2, 3) == ["removed", "removed", "added", "added"]

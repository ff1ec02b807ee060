"""Uses a `BlockingClient` in greenlets: ``python -m tests.support.programs.gevent_program FOLDER``."""

from gevent import monkey

monkey.patch_all()

import asyncio  # noqa: E402
import os  # noqa: E402
import sys  # noqa: E402

import gevent  # noqa: E402

from cleancut import BlockingClient  # noqa: E402
from tests.support.programs.client_program import Refund, Say, Speak, Utterance  # noqa: E402

folder = sys.argv[1]
with BlockingClient(folder=folder) as team, BlockingClient(folder=folder) as other:
    refund = gevent.spawn(team.call, "talker/ann", Refund())
    calls = [gevent.spawn(other.call, "talker/bob", Say("hi")) for _ in range(20)]
    assert sorted(call.get().number for call in calls) == list(range(1, 21))
    assert asyncio._get_running_loop() is None, "Django would refuse its queries"
    with gevent.Timeout(0.05, False):
        team.call("talker/ann", Say("behind the question"))
        raise AssertionError("it has not waited")
    while not (questions := team.questions()):
        gevent.sleep(0.01)
    team.answer(questions[0].token, Utterance(1, "yes"))
    assert refund.get() == Utterance(1, "yes")
    assert [line.text for line in team.stream("talker/cy", Speak(folder))] == ["hello", "world"]
    if not (child := os.fork()):
        os._exit(team.call("talker/bob", Say("forked")).number)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 21

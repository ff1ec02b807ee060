"""Repeats a short outage of the model while a supervisor's sub-agents run in parallel, to meet their races.

``python -m tests.frameworks.outages FRAMEWORK [TRIALS]``. Each trial must answer, and send each mail once.
`tests/frameworks/tools/test_supervisors.py` forces the known orders.
"""

import asyncio
import logging
import os
import random
import sys
import tempfile
import time

from cleancut import CallFailed, CallTimeout, Participant, Rejected
from cleancut.testing import StandInModel
from tests.frameworks.programs.supervisor_programs import ANN, Office, agent_of, kind_of, script
from tests.frameworks.rig import auto_answering

PEOPLE = ("ann", "bob", "eve")
TRIALS = 200
"""The rarest race so far came once in about 60 trials."""


def failing_script(draw):
    """Some of the sub-agents' requests in a row fail. Each request takes a moment."""
    statuses = [200] * draw.randrange(2 * len(PEOPLE)) + [503] * draw.randint(1, 6)

    def answer(call):
        time.sleep(draw.choice([0, 0, 0.005, 0.03]))
        try:
            status = statuses.pop(0) if "send" in call.tools else 200
        except IndexError:
            status = 200
        return script(call) if status == 200 else status

    return answer


async def trial(framework, model, seed):
    """Return the reply and the mails."""
    draw = random.Random(seed)
    is_graph = framework == "langgraph"
    office = Office(framework, approve=draw.random() < 0.5, in_threads=is_graph and draw.random() < 0.5)
    model.script = failing_script(draw)
    kind = kind_of(framework, agent_of(framework, [office.delegate]), attempts=8)
    approval = {"decisions": [{"type": "approve"}]} if is_graph else True
    with tempfile.TemporaryDirectory() as folder:
        async with Participant(hosts=[kind], folder=folder) as host, auto_answering(host, approval):
            try:
                reply = await host.call(ANN, f"mail {' '.join(PEOPLE)}", timeout=60)
            except (Rejected, CallFailed, CallTimeout) as error:
                reply = repr(error)
    return reply, sorted(office.sent)


async def main(framework, trials=TRIALS):
    os.environ.update(NO_PROXY="127.0.0.1", LANGSMITH_TRACING="false", PYDANTIC_AI_NO_BANNER="1")
    logging.disable(logging.CRITICAL)
    failed = 0
    with StandInModel() as model:
        os.environ.update(model.environment)
        for seed in range(int(trials)):
            outcome = await trial(framework, model, seed)
            if outcome != ("done", [*PEOPLE]):
                failed += 1
                print(f"trial {seed}: {outcome}", flush=True)
    print(f"outages with parallel sub-agents of {framework}: {failed} of {trials} trials have failed", flush=True)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))

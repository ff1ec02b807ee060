"""A worker for `Workers`, whose setting ``names`` gives the class arguments of its one kind."""

import asyncio
import json
import sys

from cleancut import Participant
from tests.support.programs.worker_program import Add, Counter, serve

if __name__ == "__main__":
    settings = json.loads(sys.argv[1])

    class Tally(Counter, **settings.pop("names")):
        pass

    asyncio.run(serve(Participant(hosts=[Tally], **settings), {"Add": Add}))

"""A worker with large keyed state. Its arguments are its id and the cluster's folder."""

import asyncio
import os
import sys

from cleancut import Agent, Context, Participant, Say, handler, keyed


class Library(Agent, kind="library"):
    documents = keyed(int, bytes)

    @handler
    def on_say(self, ctx: Context, say: Say) -> int:
        for _ in range(int(say.text)):
            self.documents[len(self.documents)] = os.urandom(10_000)
        return len(self.documents)


if __name__ == "__main__":
    print("starting", flush=True)
    asyncio.run(Participant(hosts=[Library], id=sys.argv[1], folder=sys.argv[2]).run())

# mypy: disable-error-code="import-not-found, misc, untyped-decorator"
"""The counter benchmark as Temporal workflows, with a worker. Arguments: the server's port and the number of keys."""

import asyncio
import sys

from temporalio import workflow
from temporalio.client import Client
from temporalio.worker import Worker

from .orders import say


@workflow.defn(sandboxed=False)
class Counter:
    """Keeps one number."""

    count = 0

    @workflow.run
    async def run(self) -> None:
        """Stay open."""
        await workflow.wait_condition(lambda: False)

    @workflow.update
    def add(self, _steps: int) -> int:
        """Return the incremented count."""
        self.count += 1
        return self.count


async def main(port: str, keys: str) -> None:
    """Start the workflows, and run the worker until the process is killed."""
    client = await Client.connect(f"127.0.0.1:{port}")
    for number in range(int(keys)):
        await client.start_workflow(Counter.run, id=f"k{number}", task_queue="bench")
    say("ready")
    await Worker(client, task_queue="bench", workflows=[Counter]).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

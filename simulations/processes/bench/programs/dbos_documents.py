# mypy: disable-error-code="import-not-found, misc, untyped-decorator"
"""The document service on a DBOS queue. `document_requests` describes its arguments and commands."""

import asyncio
import os
import sys

from dbos import DBOS, SetEnqueueOptions, SetWorkflowID

from .document_requests import CONCURRENCY, PERIOD, REQUESTS, ask_model, serve

CHAT_PRIORITY = 1
DOCUMENT_PRIORITY = 2  # lower numbers go first


@DBOS.step(retries_allowed=True, max_attempts=20)
async def complete(prompt: str) -> str:
    """Ask the model."""
    return await ask_model(prompt)


@DBOS.step()
async def publish(summary: str) -> None:
    """A no-op step."""


@DBOS.workflow()
async def document(name: str) -> None:
    """Summarize and publish."""
    await publish(await complete(name))


@DBOS.workflow()
async def reply(prompt: str) -> str:
    """Return the model's answer."""
    return str(await complete(prompt))


async def main() -> None:
    """Run until the input ends."""
    DBOS.launch()
    # The same safety margin as Cleancut, which paces starts at 95 % of a rate.
    limiter = {"limit": REQUESTS, "period": PERIOD / 0.95}
    queue = await DBOS.register_queue_async("model", global_concurrency=CONCURRENCY, limiter=limiter)

    async def batch(_tenant: str, names: list[str]) -> None:
        handles = []
        for name in names:
            with SetWorkflowID(name), SetEnqueueOptions(priority=DOCUMENT_PRIORITY):
                handles.append(await queue.enqueue_async(document, name))
        for handle in handles:
            await handle.get_result()

    async def chat(name: str) -> None:
        with SetWorkflowID(name), SetEnqueueOptions(priority=CHAT_PRIORITY):
            handle = await queue.enqueue_async(reply, name)
        await handle.get_result()

    await serve(batch, chat)


if __name__ == "__main__":
    config = {"name": "bench", "system_database_url": sys.argv[1], "executor_id": str(os.getpid())}
    DBOS(config={**config, "enable_otlp": False, "run_admin_server": False})
    asyncio.run(main())

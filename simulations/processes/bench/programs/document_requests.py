"""The model client and the command loop that the document programs of all systems share. Standard library only."""

import asyncio
import sys
from collections.abc import Awaitable, Callable

TENANTS = ("north", "south", "west")
PORT, CONCURRENCY, REQUESTS, PERIOD = map(int, sys.argv[2:6])
"""The fake model's port and quota. The first argument is the database URL."""


async def ask_model(prompt: str) -> str:
    """Make one HTTP request to the fake model. Raises `RuntimeError` unless the status is 200."""
    reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
    try:
        writer.write(f"GET /{prompt} HTTP/1.0\r\n\r\n".encode())
        head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
    finally:
        writer.close()
    if head.split()[1] != "200":
        raise RuntimeError(head.splitlines()[0])
    return body


async def serve(batch: Callable[[str, list[str]], Awaitable[None]], chat: Callable[[str], Awaitable[object]]) -> None:
    """Run the commands ``batch COUNT`` and ``chat NUMBER`` from standard input concurrently. Echo each when it ends."""

    async def run(line: str) -> None:
        command, number = line.split()
        if command == "chat":
            await chat(f"chat-{number}")
        else:
            names = [f"document-{index}" for index in range(int(number))]
            await asyncio.gather(*(batch(tenant, names[index :: len(TENANTS)]) for index, tenant in enumerate(TENANTS)))
        _say(line)

    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    _say("ready\n")
    async with asyncio.TaskGroup() as running:
        async for line in commands:
            running.create_task(run(line.decode()))


def _say(line: str) -> None:
    sys.stdout.write(line)
    sys.stdout.flush()

"""The HTTP/1.1 client used for every benchmarked system, with one persistent connection per key.

Arguments: the system, its port, and an access token. It uses raw streams, because it shares CPUs with the servers.
"""

import asyncio
import json
import sys
from typing import Any

from .orders import serve

SYSTEM, PORT, BEARER = sys.argv[1:]
connections: dict[str, tuple[asyncio.StreamReader, asyncio.StreamWriter]] = {}


async def post(key: str, path: str, document: object, header: str) -> Any:  # noqa: ANN401 - JSON
    """Make one request, and return the answer. Anything but 200 ends the program."""
    if key not in connections or connections[key][0].at_eof():
        connections[key] = await asyncio.open_connection("127.0.0.1", int(PORT))
    (reader, writer), body = connections[key], json.dumps(document)
    head = f"POST {path} HTTP/1.1\r\nhost: 127.0.0.1:{PORT}\r\n{header}\r\ncontent-type: application/json"
    writer.write(f"{head}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    answer = await reader.readexactly(int(head.partition("content-length:")[2].split()[0]))
    if head.split()[1] != "200":
        raise RuntimeError(f"{path}: {head}{answer!r}")
    return json.loads(answer)


async def cleancut(key: str, steps: int, token: str, connection: str = "") -> int:
    """Call an agent."""
    path = f"/v1/agents/counter/{key}/messages?wait=60s"
    message = {"type": "Add", "body": {"steps": steps}, "token": token}
    return int((await post(connection or key, path, message, f"authorization: Bearer {BEARER}"))["reply"])


async def restate(key: str, steps: int, token: str, connection: str = "") -> int:
    """Call a virtual object."""
    return int(await post(connection or key, f"/counter/{key}/add", steps, f"idempotency-key: {token}"))


async def temporal(key: str, steps: int, token: str) -> int:
    """Update a workflow."""
    update = {
        "request": {"meta": {"updateId": token}, "input": {"args": [steps]}},
        "waitPolicy": {"lifecycleStage": "UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_COMPLETED"},
    }
    answer = await post(key, f"/api/v1/namespaces/default/workflows/{key}/update/add", update, "accept: */*")
    return int(answer["outcome"]["success"][0])


if __name__ == "__main__":
    asyncio.run(serve({"cleancut": cleancut, "restate": restate, "temporal": temporal}[SYSTEM]))

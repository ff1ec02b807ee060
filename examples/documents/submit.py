"""Submits a batch, chats while it runs, and waits for it: python submit.py TENANT BATCH COUNT."""

import argparse
import asyncio

from service import Batch, Chat, Submit

from cleancut import Client, Say


async def main(tenant: str, batch: str, count: int) -> None:
    token = f"{tenant}-{batch}"  # submitting it again does not start a second batch
    documents = [f"{token}, report {number}" for number in range(count)]
    documents[0] += ", confidential"  # needs approval
    documents[1] += ", unlucky"  # the fake model fails on it at first
    async with Client(folder="data") as team:
        await team.ingest(Batch.on_submit, tenant, Submit(documents), token=token, labels={"tenant": tenant})
        print(
            "chat:", await team.call(Chat.on_say, tenant, Say("Are you busy?"), labels={"tenant": tenant}, timeout=600)
        )
        print(f"waiting for {token}; answer its question in the web UI", flush=True)
        status = await team.task(token).wait()
    tokens = status.usage.input_tokens + status.usage.output_tokens
    print(f"{status.state}: {status.counts.done} messages handled, {status.counts.failed} failed, {tokens} tokens")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tenant")
    parser.add_argument("batch")
    parser.add_argument("count", type=int)
    arguments = parser.parse_args()
    if arguments.count < 2:
        parser.error("count must be at least 2")
    asyncio.run(main(arguments.tenant, arguments.batch, arguments.count))

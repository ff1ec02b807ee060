"""Runs one kind of agent in this process: python host.py writer."""

import argparse
import asyncio
import os

import settings
from agents import TEAM, Reviewer

from cleancut import Participant
from cleancut.sinks import FileSink


async def main(kind: str) -> None:
    sinks = [FileSink("cards", settings.FOLDER / "cards.jsonl")] if kind == "mailer" else []
    # Reviewers are made on demand, one for each order. Of the other kinds there is one agent.
    agents, hosts = ([], [Reviewer]) if kind == "reviewer" else ([TEAM[kind]("main")], [])
    async with Participant(*agents, hosts=hosts, id=kind, folder=settings.FOLDER, sinks=sinks) as participant:
        await participant.wait_member()
        print(f"{kind} works in process {os.getpid()}", flush=True)
        await participant.run()  # until SIGTERM or Ctrl-C; then it leaves in order


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=TEAM)
    kind = parser.parse_args().kind
    if not settings.FOLDER.exists():
        parser.error(
            f"first: cleancut keys init {settings.FOLDER} --durability turn --coordinators c1=127.0.0.1:7500:7400"
        )
    asyncio.run(main(kind))

"""Runs the agents in production, until SIGTERM or Ctrl-C: CLEANCUT_DIR=data python worker.py."""

import asyncio
import logging
import os

from agents import app

from cleancut import Participant

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(Participant(hosts=app, folder=os.environ.get("CLEANCUT_DIR", ".cleancut/dev")).run())

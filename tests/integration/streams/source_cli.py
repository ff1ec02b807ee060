"""Runs the ``cleancut`` command as a separate process."""

import asyncio
import subprocess
import sys

from tests.support.clusters.cli_cluster import ROOT


async def cleancut(*arguments):
    command = [sys.executable, "-m", "cleancut", *map(str, arguments)]
    ended = await asyncio.to_thread(subprocess.run, command, cwd=ROOT, capture_output=True, text=True, check=False)
    return " ".join((ended.stdout + ended.stderr).split())

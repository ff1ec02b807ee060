"""What an operator's commands show of a conversation."""

import asyncio
import json

from click.testing import CliRunner

from coordinator.cli.root import root
from tests.frameworks.programs.supervisor_programs import ANN


async def command(rig, words):
    """The JSON that an operator's command prints."""
    arguments = [*words.split(), "--json", "--dir", str(rig.folder / "data")]
    done = await asyncio.to_thread(CliRunner().invoke, root, arguments)
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


async def step_records(rig):
    return str([await command(rig, f"agent history {ANN}"), await command(rig, "steps list")])

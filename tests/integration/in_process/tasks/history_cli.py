"""Runs commands on a program's folder, inside the test's process."""

import asyncio
import json

import pytest

from coordinator.cli.root import run


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "shop"


@pytest.fixture
def cleancut(folder, capsys):
    async def command(*arguments, code=0, at=folder):
        capsys.readouterr()
        ended = await asyncio.to_thread(run, [*map(str, arguments), "--dir", str(at)])
        out, err = capsys.readouterr()
        assert ended == code, out + err
        return json.loads(out) if "--json" in arguments else out + err

    return command

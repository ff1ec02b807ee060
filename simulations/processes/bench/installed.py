"""Locates the peers, the third-party systems that benchmarks compare against.

They may be installed in a separate environment, because Cleancut does not depend on them.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.processes.bench.measure import Peer
from simulations.processes.bench.running import environment

if TYPE_CHECKING:
    from collections.abc import Iterable


class Requirements(NamedTuple):
    """What a peer needs, and what the tables call it."""

    label: str
    """``{0}`` is the version of its first package, and ``{1}`` that of its server."""
    packages: tuple[str, ...]
    server: str = ""
    how: str = ""
    """The command that installs the server."""


PEERS: Final = {
    "Restate": Requirements(
        "Restate {1}",
        ("restate-sdk", "hypercorn"),
        "restate-server",
        "npm install --ignore-scripts @restatedev/restate-server",
    ),
    "Temporal": Requirements(
        "Temporal {1} (development server)", ("temporalio",), "temporal", "conda install -c conda-forge temporalio-cli"
    ),
    "DBOS": Requirements("DBOS {0} on PostgreSQL {1}", ("dbos",), "postgres", "apt-get install postgresql"),
    "LangGraph": Requirements("LangGraph {0} on SQLite", ("langgraph", "langgraph-checkpoint-sqlite")),
    "Bytewax": Requirements("Bytewax {0}", ("bytewax", "confluent-kafka")),
}
_VERSIONS: Final = """
import importlib.metadata as m, json, sys
print(json.dumps({name: each.version for name in sys.argv[1:] for each in m.distributions(name=name)}))
"""


def find(python: str, wanted: Iterable[str]) -> tuple[dict[str, Peer], list[str]]:
    """Return the peers available to this interpreter, and an install hint for each missing one.

    Raises:
        ValueError: `python` is not a Python interpreter.
    """
    packages = [package for needs in PEERS.values() for package in needs.packages]
    try:
        versions = json.loads(_output(python, "-c", _VERSIONS, *packages))
    except ValueError:
        raise ValueError(f"{python} does not run as Python; pass bin/python of the peers' environment") from None
    available = {}
    missing = []
    for name in wanted:
        needs = PEERS[name]
        steps = []
        if absent := [package for package in needs.packages if package not in versions]:
            steps.append(f"run `{shlex.quote(python)} -m pip install {' '.join(absent)}`")
        server = needs.server and server_of(name)
        # `temporal` names its own version first, and then its server's.
        numbers = (
            re.findall(r"(?:[Ss]erver|\(PostgreSQL\)) (\d+(?:\.\d+)+)", _output(server, "--version")) if server else []
        )
        if needs.server and not numbers:
            steps.append(f"put a `{needs.server}` that runs on PATH (`{needs.how}`)")
        if steps:
            missing.append(f"{name} is left out: {', and '.join(steps)}.")
        else:
            label = needs.label.format(versions[needs.packages[0]], *numbers)
            available[name] = Peer(label, python, server)
    return available, missing


def server_of(peer: str) -> str:
    """Return the path of a peer's server executable, or "" if it is not installed."""
    # Debian keeps PostgreSQL's server out of PATH.
    path = os.pathsep.join(map(str, (*os.get_exec_path(), *Path("/usr/lib/postgresql").glob("*/bin"))))
    executable = shutil.which(PEERS[peer].server, path=path)
    return "" if executable is None else str(Path(executable).resolve())


def _output(*command: str) -> str:
    """What a command prints; nothing if it fails."""
    try:
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, env=environment())  # noqa: S603 - the user's own programs
    except OSError, subprocess.CalledProcessError:
        return ""

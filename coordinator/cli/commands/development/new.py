"""``cleancut new``: creates a starter project from ``examples/team``, plus instructions for coding assistants."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path
from typing import Final

import click

from coordinator.cli.display.output import note, print_json, say
from coordinator.cli.exits import Exit, Failure

FILES: Final = (
    ".dockerignore",
    ".gitignore",
    "Dockerfile",
    "Makefile",
    "README.md",
    "agents.py",
    "compose.yaml",
    "demo.py",
    "host.py",
    "kubernetes.yaml",
    "pytest.ini",
    "requirements.txt",
    "services.py",
    "settings.py",
    "test_simulation.py",
    "test_team.py",
    "web.py",
    "worker.py",
)
RAFT_FILES: Final = ("Dockerfile", "compose.yaml", "kubernetes.yaml", "kustomization.yaml", "worker.py")
"""With ``--fleet raft`` these come from the example's folder ``raft``."""


@click.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.option(
    "--fleet",
    type=click.Choice(["database", "raft"]),
    default="database",
    help="Container deployment: only PostgreSQL, or also three coordinators and a store [database].",
)
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def new(folder: Path, *, fleet: str, as_json: bool) -> None:
    """Write a project with agents, a web server and tests into FOLDER.

    The folder must be new or empty; a .git or .venv may be in it. Run `cleancut dev agents:app` there. It also has
    files for Docker and Kubernetes.
    """
    files = _project(fleet)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if taken := sorted({entry.name for entry in folder.iterdir()} - {".git", ".venv"}):
            raise Failure(
                Exit.REFUSED, f"{folder} is not empty: it has {taken[0]}", "specify a new folder", code="exists"
            )
        for name, text in files.items():
            (folder / name).write_text(text, encoding="utf-8")
    except OSError as error:
        raise Failure(Exit.FAILED, f"cannot write into {folder}: {error.strerror}", "specify another folder") from None
    written = sorted(str(folder / name) for name in files)
    if as_json:
        print_json({"folder": str(folder), "files": written})
        return
    for path in written:
        say(path)
    note(f"try it: cd {shlex.quote(str(folder))} && cleancut dev agents:app")
    note("then read agents.py, web.py and test_team.py. The other files are for a cluster, and can wait")


def _project(fleet: str) -> dict[str, str]:
    """Name -> text of each file."""
    root = Path(__file__).resolve().parents[4]
    example = root / "examples/team"
    rules = root / "docs/assistants.md"
    if (packed := root / "cleancut-template").is_dir():  # a wheel has them here; see pyproject.toml
        example = packed
        rules = packed / rules.name
    python = shlex.quote(sys.executable).replace("$", "$$").replace("#", r"\#")
    return {
        **{name: (example / name).read_text(encoding="utf-8") for name in FILES},
        **{name: (example / "raft" / name).read_text(encoding="utf-8") for name in RAFT_FILES if fleet == "raft"},
        # The pages that the rules link to are not in the project.
        "AGENTS.md": re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", rules.read_text(encoding="utf-8")),
        "local.mk": f"PYTHON = {python}\n",
    }

"""Runs the comparison suite and `outages` on the oldest and the newest installable versions of the three frameworks.

The oldest are the lower bounds of the extras in pyproject.toml. Each version gets its own environment, because old
frameworks need different releases of the OpenAI client. The result depends on the package index, so CI skips this.
"""

import argparse
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

from packaging.requirements import Requirement

from tests.frameworks.compare import programs_of
from tests.frameworks.outages import TRIALS
from tests.support.runner.lowest import ROOT, at_lower_bound

FRAMEWORKS = ("langgraph", "pydantic-ai", "openai-agents")
AGES = ("oldest", "newest")
USED_BY_PROGRAMS = {
    "langgraph": ("deepagents", "langchain", "langchain-openai", "langgraph-supervisor", "langgraph-swarm"),
    "pydantic-ai": ("fastmcp-slim[server]", "pydantic-ai-slim[openai,mcp]"),
    "openai-agents": ("fastmcp-slim[server]",),
}
# The adapter also has hooks in these packages, which are released together with LangGraph.
WITH_OLDEST_LANGGRAPH = ("langchain-core==1.4.0", "langgraph-checkpoint==4.1.0", "langgraph-prebuilt==1.1.0")
SKIPPED_ON_OLDEST = {
    "message_that_a_tool_enqueues": "pydantic-ai 2.68 refuses ctx.enqueue() in any durable engine",
    "deep_default_back_end": "LangGraph 1.2 alone reorders the results of parallel tools between messages",
}
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def requirement_of(framework: str) -> str:
    return PROJECT["optional-dependencies"][framework][0]


def install(folder: Path, age: str, framework: str, *, with_uv: bool) -> None:
    requirements = [requirement_of(framework), *USED_BY_PROGRAMS[framework], "pytest"]
    if age == "oldest":
        requirements.append(at_lower_bound(requirement_of(framework)))
        if framework == "langgraph":
            requirements.extend(WITH_OLDEST_LANGGRAPH)
    venv.create(folder, clear=True, symlinks=True)
    python = folder / "bin/python"
    if with_uv:
        installer = ["uv", "pip", "install", "--python", python]
    else:
        installer = ["pip", "--python", python, "install", "--no-compile"]
    subprocess.run([sys.executable, "-m", *installer, "-q", *requirements, "-e", ROOT], check=True)


def compare(folder: Path, age: str, framework: str, kills: str) -> bool:
    """Returns whether all programs of the framework behave as they do alone."""
    python = folder / "bin/python"
    package = Requirement(requirement_of(framework)).name
    show_version = f"from importlib.metadata import version; print('=== {age}: {package}', version('{package}'))"
    subprocess.run([python, "-c", show_version], check=True)
    module = f"tests.frameworks.programs.compared_{framework.replace('-', '_')}"
    command = [python, "-m", "tests.frameworks.compare", "--kills", kills, module]
    if age == "oldest":
        for name in programs_of(module):
            if name in SKIPPED_ON_OLDEST:
                print(f"{name}: skipped, {SKIPPED_ON_OLDEST[name]}", flush=True)
            else:
                command.append(name)
        command.append("--skip-unavailable")
    return subprocess.run(command, cwd=ROOT, check=False).returncode == 0


def survives_outages(folder: Path, framework: str, trials: int) -> bool:
    command = [folder / "bin/python", "-m", "tests.frameworks.outages", framework.replace("-", "_"), str(trials)]
    return subprocess.run(command, cwd=ROOT, check=False).returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="for the environments")
    parser.add_argument("--age", choices=AGES, action="append", help="default: both")
    parser.add_argument("--framework", choices=FRAMEWORKS, action="append", help="default: all")
    parser.add_argument("--kills", choices=("each", "last", "none"), default="each", help="which calls get a kill")
    parser.add_argument("--outages", type=int, default=TRIALS, help="trials of a supervisor during a short outage")
    parser.add_argument("--reuse", action="store_true", help="keep the environments of an earlier run")
    parser.add_argument("--with-uv", action="store_true", help="install with uv, which ignores pip's settings")
    options = parser.parse_args()
    failed = []
    for age in options.age or AGES:
        for framework in options.framework or FRAMEWORKS:
            folder = options.folder.absolute() / f"{age}-{framework}"
            if not (options.reuse and folder.exists()):
                install(folder, age, framework, with_uv=options.with_uv)
            if not compare(folder, age, framework, options.kills):
                failed.append(f"{age} {framework}")
            if not survives_outages(folder, framework, options.outages):
                failed.append(f"{age} {framework} in outages")
    print(f"Failed: {', '.join(failed)}" if failed else "No differences.")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

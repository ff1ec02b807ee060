"""Prints the requirements of `make test-lowest`: each dependency at its lower bound."""

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[3]
TOOLS = ("editables", "hatchling", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout")
"""What installs the project and runs the tests. These come at their locked versions."""


def at_lower_bound(text: str) -> str:
    """``aiohttp>=3.14,<4`` becomes ``aiohttp==3.14``."""
    requirement = Requirement(text)
    bounds = [clause.version for clause in requirement.specifier if clause.operator in {">=", "=="}]
    if len(bounds) != 1:
        raise ValueError(f"{text} in pyproject.toml needs one lower bound, written with >= or ==")
    return f"{requirement.name}=={bounds[0]}" + (f"; {requirement.marker}" if requirement.marker else "")


def requirements() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lock = (ROOT / "requirements.lock").read_text(encoding="utf-8")
    tools = re.findall(rf"^(?:{'|'.join(TOOLS)})==\S+", lock, re.MULTILINE)
    # Pydantic is included because its models are the most demanding use of msgspec.
    [pydantic] = [
        requirement
        for requirement in project["optional-dependencies"]["dev"]
        if Requirement(requirement).name == "pydantic"
    ]
    return [*map(at_lower_bound, [*project["dependencies"], pydantic]), *tools]


if __name__ == "__main__":
    print(*requirements(), sep="\n")

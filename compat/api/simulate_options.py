"""Finds the string values that `simulate()` accepts by trying them, since its signature does not list them."""

import json
import re
import types
from functools import cache
from typing import Any

from compat.support.environment import RELEASES_FOLDER, page


@cache
def option_error(option: str, value: str) -> str:
    """Return the error with which `simulate` rejects an option's value, or "" if it is accepted."""
    from participant import Agent
    from simulations import simulate

    name = option.removeprefix("simulate(").partition("=")[0]
    idle = types.new_class("Idle", (Agent,), {"kind": "idle"})
    options: dict[str, Any] = {name: value if name == "topology" else [value]}
    try:
        simulate(lambda: [idle("a"), idle("b")], seeds=[], **options)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""


def option_values() -> dict[str, list[str]]:
    """Return the values from the manual and from earlier releases that `simulate` accepts."""
    earlier = [json.loads(file.read_text())["words"] for file in RELEASES_FOLDER.glob("*/api.json")]
    documented = set(re.findall(r"`([a-z_.-]+)`", page("docs/testing.md")))
    accepted = {}
    for name in ("faults", "crash_points", "topology"):
        option = f"simulate({name}=...)"
        candidates = documented.union(*(release[option] for release in earlier))
        accepted[option] = sorted(value for value in candidates if not option_error(option, value))
    return accepted

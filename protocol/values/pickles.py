"""Checks the Python version of a pickle. cloudpickle saves bytecode, which can crash another minor version."""

from __future__ import annotations

import sys
from typing import Final

THIS_PYTHON: Final = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"


def pickle_problem(written_by: str, python: str) -> str:
    """Return why `python` must not load a pickle, or "" if it may or either version is unknown.

    `written_by` looks like ``cpython 3.11, cloudpickle 3.1.2``.
    """
    theirs = written_by.partition(",")[0]
    if not theirs or not python or theirs == python:
        return ""
    return (
        f"it was pickled by {written_by}, and this is {python}, which may crash on it; run {theirs}, "
        "and migrate the agent to msgpack there before you change Python"
    )

"""Names the Python that has written a pickle. cloudpickle saves bytecode, which only the same minor version can run."""

from __future__ import annotations

import sys
from typing import Final

THIS_PYTHON: Final = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"


def python_of(written_by: str) -> str:
    """``cpython 3.15`` for ``cpython 3.15, cloudpickle 3.1.3``."""
    return written_by.partition(",")[0]

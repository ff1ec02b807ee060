"""A digest over the sources, for replay files and for sweeps on several machines.

A seed gives the same run only with the same code. A version number would not tell two working trees apart.
"""

from __future__ import annotations

import sys
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Final

PACKAGES: Final = ("coordinator", "participant", "protocol", "simulations")
_APART: Final = ("processes",)
"""Folders of `simulations` on which no run depends."""


@cache
def build_digest() -> str:
    """Digest of all files that a run depends on; "" if the sources cannot be read."""
    top = Path(__file__).parents[1]
    hasher = blake2b(digest_size=8)
    try:
        for package in PACKAGES:
            for file in sorted((top / package).rglob("*.py")):
                name = file.relative_to(top)
                if package == "simulations" and name.parts[1] in _APART:
                    continue
                data = file.read_bytes()
                hasher.update(b"%s %d\n" % (name.as_posix().encode(), len(data)))
                hasher.update(data)
    except OSError:
        return ""
    return hasher.hexdigest()


def python_version() -> str:
    """Return Python's major and minor version. The same seed may run differently on another version."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"

"""Names that every check of a name must refuse."""

from __future__ import annotations

HOSTILE = [
    "",
    ".",
    "..",
    "../etc/passwd",
    "a/b",
    "a\\b",
    "a\x00b",
    "a\n",
    "\x1b[31mred",
    "<img src=x onerror=alert(1)>",
    "A",
    "é",
    "a b",
    "-a",
    "_a",
    ".hidden",
    "x" * 64,
    "x" * 300,
    "\u202eabc",
    "a\ud800",
    "#",
    "+",
]

"""Writes and unpacks a data fixture: NAME.tar.xz with the stored files, and NAME.json with the expected values."""

import contextlib
import json
import os
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"

ATTRIBUTE = "CLEANCUT.attribute"
"""The tar header that holds a workspace folder's extended attribute, in hex."""

TEN_YEARS = "3650d"


def write_archive(path: Path, parts: list[Path]) -> None:
    """Archive sibling files and folders, without their owners."""

    def normalize(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        with contextlib.suppress(OSError):
            member.pax_headers = {ATTRIBUTE: os.getxattr(parts[0].parent / member.name, "user.cleancut").hex()}
        return member

    with tarfile.open(path, "w:xz") as packed:
        for part in parts:
            for filler in part.glob("coordinator/reserve"):  # It only reserves disk space, and zeros compress.
                filler.write_bytes(bytes(filler.stat().st_size))
            packed.add(part, part.name, filter=normalize)
    print(f"{path.name}: {path.stat().st_size} bytes", flush=True)


def extract_archive(path: Path, target: Path) -> bool:
    """Unpack an archive, and return whether the file system accepted all of its extended attributes."""
    has_attributes = True
    with tarfile.open(path) as packed:
        packed.extractall(target, filter="data")
        for member in packed:
            if member.isfile():
                # The filter makes git's objects writable, which a workspace would count as an edit.
                (target / member.name).chmod(member.mode)
            if ATTRIBUTE in member.pax_headers:
                try:
                    os.setxattr(target / member.name, "user.cleancut", bytes.fromhex(member.pax_headers[ATTRIBUTE]))
                except AttributeError, OSError:
                    has_attributes = False
    # An unpacked folder would be refused as a copy. It stands for the original, which is upgraded in place.
    for mark in target.glob("**/local/*/original"):
        if not mark.is_relative_to(target / "backup"):  # a backup is a copy, and its index lists this file
            mark.unlink()
    return has_attributes


def write_expected(path: Path, document: dict[str, Any]) -> None:
    """Write a fixture's expected values as JSON, with one line per key and per agent."""

    def text(value: Any, depth: int) -> str:
        if not isinstance(value, dict) or "fields" in value or (depth and len(json.dumps(value)) < 1000):
            return json.dumps(value, ensure_ascii=False)
        rows = (f"{' ' * (depth + 1)}{text(str(key), 0)}: {text(item, depth + 1)}" for key, item in value.items())
        return "{\n" + ",\n".join(rows) + f"\n{' ' * depth}}}"

    path.write_text(text({**document, "python": PYTHON, "made_at": round(time.time())}, 0) + "\n")


def write_fixture(target: Path, name: str, parts: list[Path], expected: dict[str, Any]) -> None:
    """Write a fixture's archive and its expected values."""
    write_archive(target / f"{name}.tar.xz", parts)
    write_expected(target / f"{name}.json", expected)

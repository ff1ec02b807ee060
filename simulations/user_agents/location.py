"""Locates users' tests, to name them in failure messages, store their replay files and rerun them.

A replay file of users' agents contains no code. It names the test (``file::test``) and the `simulate` call within it.
The test is resolved relative to the replay file's folder: ``.cleancut`` in the tests' root, unless SIM_DIR is set.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from hashlib import blake2b
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

from simulations.options import Run, UserTest, encode_run

if TYPE_CHECKING:
    from types import FrameType

SEED: Final = "SIM_SEED"
"""Run only this seed, and print its trace."""
REPLAY: Final = "SIM_REPLAY"
"""Execute the run in this replay file, and print its trace."""
SHRINK: Final = "SIM_SHRINK"
"""Shrink the failure: 1 for the default budget, or the maximum number of trial runs."""
EXPLAIN: Final = "SIM_EXPLAIN"
"""Draw the failure, or the one requested run, into this file."""
TRACE: Final = "SIM_TRACE"
"""Write the trace of the one requested run to this file."""
DIR: Final = "SIM_DIR"
"""Folder for replay files."""
WINDOW: Final = "SIM_WINDOW"
"""The diagram's epoch, start and end, as JSON. `cleancut simulate explain` sets it."""
RESULT: Final = "SIM_RESULT"
"""File for the outcome, in JSON. `cleancut simulate` sets it."""
OUTPUT: Final = "SIM_OUTPUT"
"""File for the shrunk run. `cleancut simulate shrink` sets it."""
PROGRESS: Final = "cleancut: "
"""Prefix of the stderr lines that report shrinking progress."""
VARIABLES: Final = (SEED, REPLAY, SHRINK, EXPLAIN, TRACE, DIR, WINDOW, RESULT, OUTPUT)

FOLDER: Final = ".cleancut"
_PYTEST: Final = "PYTEST_CURRENT_TEST"
_NAME_MAX: Final = 80


class Calls:
    """Counts calls of `simulate` in each test."""

    def __init__(self) -> None:
        self._test = ""
        self._count = 0

    def next(self, test: str) -> int:
        """The number of this call in the test, from 1."""
        if test != self._test:
            self._test = test
            self._count = 0
        self._count += 1
        return self._count


CALLS: Final = Calls()


def current_test() -> str:
    """The test that runs now, ``file::test`` as pytest names it; "" outside of pytest."""
    return os.environ.get(_PYTEST, "").rsplit(" (", 1)[0]


def root_of(test: str) -> Path:
    """The folder to which pytest's name of the current test is relative; outside of pytest the current folder."""
    here = Path.cwd()
    file = test.partition("::")[0]
    if not file:
        return here
    parts = PurePosixPath(file).parts
    # The documented way to inspect callers.
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    while frame is not None:
        path = Path(frame.f_code.co_filename)
        if path.is_absolute() and path.parts[-len(parts) :] == parts:
            return path.parents[len(parts) - 1]
        frame = frame.f_back
    return next((folder for folder in (here, *here.parents) if (folder / file).is_file()), here)


def user_test(test: str, call: int) -> UserTest:
    """The description of the current test for replay files."""
    return UserTest(test=test, command="" if test else _script(), call=call, code=code_of(root_of(test), test))


def code_of(root: Path, test: str) -> str:
    """Digest of a test's file; "" if there is none."""
    file = root / test.partition("::")[0]
    try:
        return blake2b(file.read_bytes(), digest_size=8).hexdigest() if test else ""
    except OSError:
        return ""


def short(path: Path) -> str:
    """A path, relative to the current folder if it is in it."""
    try:
        return str(path.relative_to(Path.cwd()))
    except ValueError:
        return str(path)


def shell_path(path: Path) -> str:
    """A path that is quoted for a shell."""
    return shlex.quote(short(path))


def rerun_command(test: str, settings: dict[str, str]) -> str:
    """The shell command that runs the test again with these variables."""
    prefix = "".join(f"{name}={shlex.quote(value)} " for name, value in settings.items())
    if not test:
        return prefix + _script()
    file, _, rest = test.partition("::")
    return f"{prefix}pytest {shlex.quote(f'{short(root_of(test) / file)}::{rest}')}"


def _script() -> str:
    return shlex.join([sys.executable.rsplit("/", 1)[-1], *sys.argv])


# --- replay files -----------------------------------------------------------------------------------------------------


def folder_for(test: str) -> Path:
    """The folder for a test's replay files."""
    chosen = os.environ.get(DIR, "")
    return Path(chosen).absolute() if chosen else root_of(test) / FOLDER


def store(run: Run, *, test: str) -> Path:
    """Store a failing run in its test's folder for replay files.

    Raises:
        OSError: The file cannot be written.
    """
    folder = folder_for(test)
    folder.mkdir(parents=True, exist_ok=True)
    ignore = folder / ".gitignore"
    if folder.name == FOLDER and not ignore.exists():
        ignore.write_text("# Made by cleancut: failures found on this machine.\n*\n", encoding="utf-8")
    user = run.user
    call = f"-{user.call}" if user is not None and user.call > 1 else ""
    file = folder / f"{_file_name(test)}{call}-seed-{run.options.seed}.json"
    write(file, run)
    return file


def write(file: Path, run: Run) -> None:
    """Write a replay file atomically."""
    part = file.with_name(f".{file.name}.part")
    part.write_bytes(encode_run(run))
    part.replace(file)


def _file_name(test: str) -> str:
    """Derive a portable file name from a test's file and name. Long names are truncated and end with a digest."""
    file, _, rest = test.partition("::")
    plain = re.sub(r"[^A-Za-z0-9_.]+", "-", f"{PurePosixPath(file).stem}.{rest}" if test else Path(sys.argv[0]).stem)
    plain = plain.strip("-.") or "run"
    if len(plain) > _NAME_MAX:
        plain = f"{plain[:_NAME_MAX]}-{blake2b(plain.encode(), digest_size=4).hexdigest()}"
    return plain


def find_root(file: Path, test: str) -> Path | None:
    """The folder to which the name of a replay file's test is relative; None if the test cannot be found.

    Args:
        file: The replay file.
        test: The test's name, as stored in the replay file.
    """
    name = test.partition("::")[0]
    replay_folder = file.absolute().parent
    here = Path.cwd()
    path = PurePosixPath(name)
    if not name.endswith(".py") or path.is_absolute() or ".." in path.parts or name.startswith("-"):
        return None
    candidates = (*replay_folder.parents[:1], replay_folder, *replay_folder.parents, here, *here.parents)
    return next((folder for folder in candidates if (folder / name).is_file()), None)

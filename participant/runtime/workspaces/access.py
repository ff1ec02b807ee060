"""Observes how an agent's code uses its workspaces.

Two decisions need this. After an undo, a step's recorded result is stale if the files that it was given have changed.
In a shared folder, a file that changes while two agents run tools belongs to the one that wrote it.

A step was *given* the files that it reads, and the whole workspace if it starts a program there. A step *has the path*
if an argument points into the workspace, or it asks a `Workspace`. It was then also given the files that it edits,
moves or removes. A file that it only *saves*, by overwriting it or appending to it, is its output, as a receipt is. It
was given the whole workspace if its reads are hidden: it starts any program, imports from there, or is seen neither to
read nor to save a file. C code may read unseen, so a step that saves was also given the other paths in its arguments.
A step that only saves may start a program elsewhere, such as a mailer, if nothing points that program to the workspace.

Python's audit events report programs and files, however their paths were obtained. What another process does for the
step, such as an MCP server, is not seen.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import contextmanager, suppress
from functools import cache
from itertools import islice
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, cast

from participant.state.workspace import FILE_ACCESS, Workspace

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from participant.runtime.workspaces.claims import Claim

WHOLE: Final = b""
"""The path that stands for a whole workspace."""
_READS_MAX: Final = 32
"""The paths are stored with the step's result. With more of them, it counts as given the whole workspace."""
_ITEMS_MAX: Final = 100
"""Each step's arguments are searched for paths, so a long list is searched only this far."""
_PROGRAM_EVENTS: Final = frozenset({"subprocess.Popen", "os.system"})
_LIST_EVENTS: Final = frozenset({"os.listdir", "os.scandir"})
_HIDDEN_READ_EVENTS: Final = frozenset({"os.fork", "os.forkpty", "os.posix_spawn"})
_FILE_EVENTS: Final = frozenset({"open", "os.remove", "os.rename", "os.truncate", "shutil.rmtree", "sqlite3.connect"})
_EVENTS: Final = _PROGRAM_EVENTS | _LIST_EVENTS | _HIDDEN_READ_EVENTS | _FILE_EVENTS
_SHELL_SEPARATORS: Final = re.compile(r"""[\s;&|<>()='"]+""")


class FileAccess:
    """What one call of a step or handler has used.

    Args:
        claims: The agent's hold on each workspace, by field.
        outer: The access of the enclosing step, whose result depends on this one's.
    """

    def __init__(self, claims: Mapping[str, Claim], outer: FileAccess | None = None) -> None:
        self._claims = claims
        self._outer = outer
        self._roots = {field: bytes(claim.path) + b"/" for field, claim in claims.items()}
        self._real_directories: dict[bytes, bytes] = {}
        self._has_path_of: set[str] = set()
        self._named: set[tuple[str, bytes]] = set()
        """The fields and paths that its arguments point to."""
        self._has_hidden_reads = False
        self._has_started_program = False
        self.inputs: dict[str, set[bytes]] = {}
        """By field, the paths that it was given."""
        self.written: dict[str, set[bytes]] = {}
        """By field, the paths that it has opened for writing, renamed or removed."""
        self._edited: dict[str, set[bytes]] = {}
        """The written paths whose earlier content it may have used."""
        self._overwritten: dict[str, set[bytes]] = {}

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe the current task, and the tasks and threads that inherit its context."""
        _install_hook()
        outer = FILE_ACCESS.get()
        FILE_ACCESS.set(self)
        try:
            yield
        finally:
            FILE_ACCESS.set(outer)  # `reset` would raise if the garbage collector ends the coroutine
            self._complete_inputs()

    def _complete_inputs(self) -> None:
        # The sets are copied, because the thread of a cancelled step may still add to them.
        for field in list(self._has_path_of):
            written = set(self.written.get(field, ()))
            edited = set(self._edited.get(field, ()))
            if self._has_started_program:
                is_explained = bool(written) and not edited and field not in self.inputs
            else:
                is_explained = field in self.inputs or bool(written - edited)
            if self._has_hidden_reads or not is_explained or len(written) > _READS_MAX:
                self.give(field)
            elif field not in self.inputs:
                self._give_named(field, written)
            for path in edited:
                self.give(field, path)

    def _give_named(self, field: str, written: set[bytes]) -> None:
        """Give the step the paths in its arguments, except those to which it has saved."""
        for named_field, named in self._named:
            is_destination = named == WHOLE or any((path + b"/").startswith(named + b"/") for path in written)
            if named_field == field and not is_destination:
                self.give(field, named)

    def only_saves(self, field: str) -> bool:
        """Whether the step has used the path of a workspace for nothing but its output. It must have ended."""
        return field in self._has_path_of and field not in self.inputs

    def outputs(self, field: str) -> list[bytes]:
        """The files that a step with the path has overwritten, so that their earlier content does not matter."""
        if field not in self._has_path_of or WHOLE in self.inputs.get(field, ()):
            return []
        return sorted(self._overwritten.get(field, ()))

    def appended(self, field: str) -> list[bytes]:
        """The files to which a step with the path has only appended."""
        if field not in self._has_path_of or WHOLE in self.inputs.get(field, ()):
            return []
        written = self.written.get(field, set())
        return sorted(written.difference(self._overwritten.get(field, ()), self._edited.get(field, ())))

    def give_path(self, field: str) -> None:
        """Record that the step has the path of a workspace."""
        self._has_path_of.add(field)

    def give(self, field: str, path: bytes = WHOLE) -> None:
        """Record that a path, with all that is below it, is part of the input."""
        paths = self.inputs.setdefault(field, set())
        paths.add(path)
        if WHOLE in paths or len(paths) > _READS_MAX:
            self.inputs[field] = {WHOLE}
        if self._outer is not None:
            self._outer.give(field, path)

    def give_arguments(self, arguments: Iterable[object]) -> None:
        """Record the workspaces that these values, or their items, point into."""
        for argument in arguments:
            items: Iterable[object] = [argument]
            if type(argument) is dict:
                items = argument.values()
            elif type(argument) is list or type(argument) is tuple:
                items = argument
            for item in islice(items, _ITEMS_MAX):
                if isinstance(item, Workspace | PurePath) or (type(item) is str and os.path.isabs(item)):
                    self._named.update(self._locate(item))
        self._has_path_of.update(field for field, _ in self._named)

    def _give_workspace_of(self, path: str | bytes | os.PathLike[str]) -> None:
        for field, _ in self._locate(path):
            self.give(field)

    def _locate(self, path: str | bytes | os.PathLike[str] | int | None) -> Iterator[tuple[str, bytes]]:
        """Yield the field and the relative path, if a path lies in a workspace."""
        if isinstance(path, int):  # a descriptor, which was seen when it was opened
            return
        with suppress(OSError, ValueError):  # no file has such a path
            absolute = self._real_path(os.fsencode(path or ".")) + b"/"
            for field, root in self._roots.items():
                if absolute.startswith(root):
                    yield field, absolute[len(root) : -1]

    def _real_path(self, path: bytes) -> bytes:
        """Resolve links, once for each directory. `realpath` takes several times as long as opening the file."""
        if not path.startswith(b"/"):
            path = os.getcwdb() + b"/" + path
        directory, _, name = path.rpartition(b"/")
        if name in {b"", b".", b".."} or os.path.islink(path):
            return os.path.realpath(path)
        if directory not in self._real_directories:
            self._real_directories[directory] = os.path.realpath(directory + b"/").rstrip(b"/")
        return self._real_directories[directory] + b"/" + name

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle one of Python's audit events."""
        if event == "subprocess.Popen":
            self._started(command=arguments[1], directory=arguments[2])
            self._has_hidden_reads |= self._mentions_workspace((arguments[3] or os.environ).values())
        elif event == "os.posix_spawn" and self._has_started_program:
            pass  # `subprocess` may start its program this way
        elif event == "os.system":
            self._started(command=arguments, directory=None)
        elif event == "open" and arguments[2] & os.O_ACCMODE == os.O_RDONLY:
            self._read(arguments[0])
        elif event == "open":
            self._opened_to_write(arguments[0], flags=arguments[2])
        elif event in _HIDDEN_READ_EVENTS:
            self._has_hidden_reads = True
        elif event == "sqlite3.connect":
            self._has_hidden_reads |= any(self._locate(arguments[0]))
        elif event in _LIST_EVENTS:
            if arguments[0] not in sys.path_importer_cache:  # a payment's lazy import is not its input
                self._read(arguments[0])
        else:
            self._wrote(arguments[0])
            if event == "os.rename":
                # A rename saves a file only if the step has written that itself, as in an atomic save.
                is_own = all(path in self._overwritten[field] for field, path in self._locate(arguments[0]))
                self._wrote(arguments[1], overwrites=is_own)

    def _mentions_workspace(self, texts: Iterable[str | bytes]) -> bool:
        return any(root[:-1] in os.fsencode(text) for text in texts for root in self._roots.values())

    def _started(self, command: Iterable[str | bytes], directory: str | None) -> None:
        self._has_started_program = True
        self._has_hidden_reads |= self._mentions_workspace(command)
        for claim in self._claims.values():
            claim.activity.has_program = True
        self._give_workspace_of(directory or ".")
        for argument in map(os.fsdecode, command):
            for word in {argument, *_SHELL_SEPARATORS.split(argument)[:_ITEMS_MAX]}:
                self._give_workspace_of(os.path.join(os.fsdecode(directory or "."), word))

    def _read(self, path: str) -> None:
        for field, relative in self._locate(path):
            if b"/site-packages/" in relative:  # a lazy import from the project's virtual environment
                continue
            # An import does not open the source of a module that is already compiled.
            self._has_hidden_reads |= relative.endswith(b".pyc")
            self.give(field, relative)

    def _opened_to_write(self, path: str, flags: int) -> None:
        if os.path.isdir(path):
            return  # `tempfile` names the folder here, and its file in another event
        appends = bool(flags & os.O_APPEND) and flags & os.O_ACCMODE == os.O_WRONLY
        self._wrote(path, overwrites=bool(flags & (os.O_TRUNC | os.O_EXCL)), appends=appends)

    def _wrote(self, path: str, *, overwrites: bool = False, appends: bool = False) -> None:
        for field, relative in self._locate(path):
            self._claims[field].activity.written.add(relative)
            self.written.setdefault(field, set()).add(relative)
            overwritten = self._overwritten.setdefault(field, set())
            if overwrites:
                overwritten.add(relative)
            elif not appends and relative not in overwritten:
                self._edited.setdefault(field, set()).add(relative)


def current_access() -> FileAccess | None:
    """The access of the running step or handler, if it is observed."""
    return cast("FileAccess | None", FILE_ACCESS.get())


@cache
def _install_hook() -> None:
    """An audit hook cannot be removed, so only a process with a workspace that can be undone or is shared gets it."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EVENTS and (access := current_access()) is not None:
            with suppress(TypeError):  # the audited call reports an invalid argument itself
                access.audit(event, arguments)

    sys.addaudithook(hook)

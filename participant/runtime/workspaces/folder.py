"""A folder whose content can be saved as a tree, and put back."""

from __future__ import annotations

import errno
import heapq
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

from participant.runtime.workspaces import scan
from participant.runtime.workspaces.ignore import Rules
from participant.runtime.workspaces.place import refuse_links
from participant.runtime.workspaces.put_back import ChangedMeanwhile, PuttingBack
from protocol.errors import LimitExceeded
from protocol.ids import Digest
from protocol.limits import PUT_BACK_PASSES_MAX, WORKSPACE_BYTES_MAX, WORKSPACE_FILES_MAX
from protocol.trees.diff import as_text

_IN_THE_WAY: Final = "it is not put back, because what is there now is ignored or cannot be saved"


class Blobs(Protocol):
    """Where the blobs of trees are kept."""

    def get(self, name: Digest, /) -> bytes:
        """The blob with this digest."""

    def put(self, name: Digest, data: bytes, /) -> object:
        """Keep a blob, which may be there already."""


class Folder:
    """Remembers what it has read, so that a save reads only what has changed. It blocks, and serves one thread at a time."""

    def __init__(
        self, path: Path, blobs: Blobs, ignore: Sequence[str] = (), bytes_max: int = WORKSPACE_BYTES_MAX
    ) -> None:
        self.path = Path(os.path.realpath(path.parent), path.name)
        self._blobs = blobs
        self._rules = Rules.of(ignore)
        self._bytes_max = bytes_max
        self._seen = scan.SeenFolder()
        self.passed_over: dict[str, str] = {}
        """The paths that the last call could not save or put back, each with the reason."""

    def forget(self) -> None:
        """Have the next save read every file, and put all of its blobs."""
        self._seen = scan.SeenFolder()

    def save(self) -> Digest:
        """Put the blobs that are new since the last save, and return the tree. A folder that is gone is made again, empty.

        Raises:
            LimitExceeded: The folder is too large. Nothing was put.
            ConfigError: A link has taken the folder's place.
            OSError: The disk has failed.
        """
        with self._opened() as folder:
            return self._save(folder)

    def put_back(self, tree: Digest, saved: Callable[[Digest], object], begun_from: Sequence[Digest] = ()) -> None:
        """Save the folder, and make it equal to `tree`, durably. After a kill or an error, another call finishes the work.

        It raises what `save` and the blobs raise.

        Args:
            tree: What the folder is to hold.
            saved: Gets the present tree before anything of it is changed, and again if somebody writes meanwhile.
            begun_from: What `saved` got in calls that were cut off. These may have replaced a ``.gitignore``, and what it ignored
                must still stay.
        """
        earlier, busy = list(begun_from), ""
        for _ in range(PUT_BACK_PASSES_MAX):
            with self._opened() as folder:
                present = self._save(folder)
                if present != tree:
                    saved(present)
                elif not earlier:
                    return
                work = PuttingBack(self._blobs.get, self._rules)
                try:
                    work.run(folder, self._seen, tree, earlier)
                except ChangedMeanwhile as error:
                    earlier.append(present)
                    busy = str(self.path / str(error))
                else:
                    self.passed_over |= dict.fromkeys(map(_shown, work.in_the_way), _IN_THE_WAY)
                    return
        raise OSError(
            errno.EBUSY, "A file cannot be put back until the program that keeps writing to it is stopped", busy
        )

    @contextmanager
    def _opened(self) -> Iterator[int]:
        refuse_links(self.path)
        self.path.mkdir(parents=True, exist_ok=True)
        folder = os.open(self.path, scan.AS_FOLDER)
        try:
            yield folder
        finally:
            os.close(folder)

    def _save(self, folder: int) -> Digest:
        seen = self._seen
        try:
            scan.look(folder, seen, self._rules)
            self._check_size(seen.size, self._bytes_max, "bytes")
            self._check_size(seen.count, WORKSPACE_FILES_MAX, "files")
        except LimitExceeded as error:
            raise LimitExceeded(
                f"the workspace {str(self.path)!r} cannot be saved: {error}. "
                "Delete what is not needed, or name it in .gitignore or in ignore="
            ) from None
        entry = seen.entry if seen.settled and seen.entry else scan.keep(folder, seen, self._blobs.put)
        self.passed_over = {_shown(path): why for path, why in scan.passed_over(seen)}
        return entry.digest

    def _check_size(self, amount: int, limit: int, unit: str) -> None:
        if amount > limit:
            largest = heapq.nlargest(5, scan.weights(self._seen, by_count=unit == "files"))
            paths = ", ".join(f"{_shown(path)} ({weight:,})" for weight, path in largest)
            raise LimitExceeded(f"it has {amount:,} {unit}, and the limit is {limit:,}. The largest paths are {paths}")


def _shown(path: str) -> str:
    return as_text(os.fsencode(path))

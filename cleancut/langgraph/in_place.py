"""Records a change in place to a graph's state as a write, so that it survives a crash and reaches the next message.

A node's record has the *edits* (`cleancut.langgraph.edits`) since the start of its superstep or the end of the last
node. Nodes that run at the same time share their values, so that may include edits of a node which a crash then
interrupts, and which makes them again. So replayed edits wait for the end of the superstep, when those are known.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from langgraph.channels import UntrackedValue

from cleancut.adapters.values import stay_awake
from cleancut.langgraph import edits, pinned
from cleancut.langgraph.edits import Edit, Snapshot
from cleancut.langgraph.memory import Notes, notes_of_edits
from cleancut.langgraph.pinned import keys, patch_configurable
from cleancut.langgraph.running import Running
from cleancut.langgraph.values import Values
from participant.agents.hosting.running import report
from participant.state.warn_once import warn_once
from protocol import checks

_WATCH: Final = "__cleancut_state_watch"


def _values_of(channels: Mapping[str, Any]) -> dict[str, Any]:
    """The state, without LangGraph's own channels. An untracked value may be a session, which changes by itself."""
    return {
        name: channel.get()
        for name, channel in channels.items()
        if name == "__root__" or not name.startswith(("__", "branch:", "join:"))
        if not isinstance(channel, UntrackedValue) and channel.is_available()
    }


def snapshot_of(channels: Mapping[str, Any], run: Running) -> Snapshot:
    """Take a snapshot of a graph's state."""
    return Snapshot(_values_of(channels), run.recent)


def encode_edits(found: list[Edit], run: Running) -> tuple[bytes, set[str]]:
    """Encode edits for a record. Also returns the channels that are left out, because they cannot be saved."""
    values = Values(run.serde, {})
    encoded = []
    unsavable = set()
    for edit in found:
        try:
            encoded.append([edit.action, values.dump([*edit.path]), values.dump(edit.value), edit.start, edit.stop])
        except TypeError as error:
            unsavable.add(edit.path[0])
            stay_awake()
            report(
                checks.UNSAVABLE_VALUE,
                f"{edit.path[0]} in a graph's state was changed in place to something that cannot be saved ({error}), "
                "so a crash or the next message loses that. Keep clients in the runtime context",
            )
    return (values.dump(encoded) if encoded else b""), unsavable


def decode_edits(data: bytes, run: Running) -> list[Edit]:
    """Decode the result of `encode_edits`."""
    load = Values(run.serde, {}).load
    return [Edit(action, (*load(path),), load(value), start, stop) for action, path, value, start, stop in load(data)]


def apply_edits(recorded: list[Edit], channels: Mapping[str, Any]) -> None:
    """Make edits to a graph's state."""
    before = _values_of(channels)
    values = dict(before)
    try:
        edits.apply(recorded, values)
    except (LookupError, AttributeError, TypeError) as error:
        warn_once(
            f"a recorded change in place no longer fits its graph's state ({error!r}), so it is lost. "
            "Let the node change a copy, and return it"
        )
    for name in before:
        if values[name] is not before[name]:
            pinned.set_channel_value(channels[name], values[name])


class StateWatch:
    """Watches the state of one run of a graph. Its nodes may call it from several threads."""

    def __init__(self, channels: Mapping[str, Any], run: Running) -> None:
        self._channels = channels
        self._run = run
        self._lock = threading.Lock()
        self._unsavable: set[str] = set()
        self._running_nodes = 0
        # The rest belongs to the current superstep.
        self._snapshot: Snapshot | None = None
        self._made: list[Edit] = []
        self._replayed: list[list[Edit]] = []

    @staticmethod
    def start(loop: Any, run: Running) -> None:
        """Watch the graph that is about to read its input."""
        loop.config = patch_configurable(loop.config, {_WATCH: StateWatch(loop.channels, run)})

    @staticmethod
    def of(config: Any, channels: Mapping[str, Any]) -> StateWatch | None:
        """The watch of these channels. A graph that runs without steps inherits the config of another."""
        watch: StateWatch | None = config[keys.CONF].get(_WATCH)
        return watch if watch is not None and watch._channels is channels else None  # noqa: SLF001 - its own class

    @contextmanager
    def node_running(self) -> Iterator[None]:
        """Wrap each call of a node's function."""
        with self._lock:
            self._snapshot = self._snapshot or snapshot_of(self._channels, self._run)
            self._running_nodes += 1
        try:
            yield
        finally:
            with self._lock:
                self._running_nodes -= 1

    def collect(self, speaker: str) -> tuple[bytes, Notes]:
        """A node has finished. Return the edits for its record, and what they mean for the transcript."""
        run = self._run
        with self._lock:
            snapshot = self._snapshot
            if snapshot is None or not (found := snapshot.edits()):
                return b"", []
            self._snapshot = snapshot_of(self._channels, run)
            self._made += found
            data, unsavable = encode_edits(found, run)
            self._unsavable |= unsavable
        return data, notes_of_edits(found, snapshot.lists, run.state, speaker)

    def revert(self, *, is_restarting: bool = False) -> None:
        """A node has interrupted. In LangGraph it starts again from the checkpoint, without its changes.

        With `is_restarting`, the node starts again at once, and is still inside `node_running`.
        """
        with self._lock:
            # The changes may be those of a node that is still running.
            other_nodes = self._running_nodes - int(is_restarting)
            if self._snapshot is not None and not other_nodes:
                apply_edits([edit.inverse() for edit in reversed(self._snapshot.edits())], self._channels)
                self._snapshot = snapshot_of(self._channels, self._run) if is_restarting else None

    def replay(self, data: bytes) -> None:
        """A node has got its record, with these edits."""
        self._replayed.append(decode_edits(data, self._run))

    def end_superstep(self, loop: Any) -> None:
        """Called before LangGraph applies the nodes' writes, since a reducer reads the changed value."""
        changed = {edit.path[0] for edit in self._made}
        for recorded in self._replayed:
            if shared := _changed_by_both(recorded, self._made):
                report(
                    checks.SHARED_CHANGE,
                    f"{shared} in a graph's state was changed in place while several nodes ran, and a crash has "
                    "interrupted one. Their changes were merged. Let each node return its change to a reducer",
                )
            apply_edits([*edits.without_repeated(recorded, self._made)], self._channels)
            changed |= {edit.path[0] for edit in recorded}
        pinned.mark_written(loop, changed - self._unsavable)
        self._snapshot = None
        self._made = []
        self._replayed = []


def _changed_by_both(one: list[Edit], other: list[Edit]) -> str:
    """The name of a channel that both lists of edits change, or ""."""
    names: set[str] = {edit.path[0] for edit in one} & {edit.path[0] for edit in other}
    return min(names, default="")

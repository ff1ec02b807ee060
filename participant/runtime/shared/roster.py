"""The agents that are in the memory of this process. Parts look them up here, and learn when one comes or goes.

Each agent comes through here, whether it is declared, begins on demand, wakes, moves here or is restored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.persistence.shard_notes import ShardNotes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.base.part import Part


class Roster:
    """Who is here. Each agent comes through `add`, whether it is declared, begins, wakes, moves here or is restored.

    Args:
        declared: Hosts of the agents that the program declares. They are here at first.
    """

    def __init__(self, declared: Iterable[AgentHost]) -> None:
        self.declared = tuple(declared)
        self.hosts = list(self.declared)
        """In the order in which cuts save them. It is always the same list, and only the roster changes it."""
        self.by_id: dict[str, AgentHost] = {host.id: host for host in self.hosts}
        """The same hosts, including those that only keep the outputs of a forgotten agent."""
        self.notes = ShardNotes()
        """What the shards that are here remember of their agents."""
        self._places = {host: place for place, host in enumerate(self.declared)}
        self._parts: Sequence[Part] = ()
        self.on_files: Callable[[], None] | None = None
        """Called before the parts learn of an agent with a workspace."""
        self.add_workspaces: Callable[[Sequence[AgentHost]], None] | None = None
        """Set by `on_files`. See `WorkspaceService.added`."""
        self.save_outside_edits: Callable[[Container[str] | None], Awaitable[list[str]]] | None = None
        """Set if agents have workspaces. See `WorkspaceService.save_outside_edits`."""

    def get(self, agent: str) -> AgentHost | None:
        """The host of an agent; None: it is elsewhere, asleep or forgotten."""
        host = self.by_id.get(agent)
        return None if host is None or host.forgotten else host

    def serve(self, parts: Sequence[Part]) -> None:
        """Tell these parts, in their order, who is here now and who comes and goes later."""
        self._parts = parts
        self._announce(tuple(self.hosts))

    def detach(self) -> None:
        """The parts are closed, and learn nothing more."""
        self._parts, self.on_files = (), None
        self.save_outside_edits = None
        self.add_workspaces = None

    def add(self, hosts: Sequence[AgentHost]) -> None:
        """These agents are here from now on, too. Declared agents come first, in the order of the program."""
        self.hosts += hosts
        if not self._places.keys().isdisjoint(hosts):
            self.hosts.sort(key=lambda host: self._places.get(host, len(self._places)))
        self._announce(hosts)

    def remove(self, hosts: Sequence[AgentHost]) -> None:
        """These agents are not here any more. None of them runs a turn."""
        if not hosts:
            return
        for host in hosts:
            del self.by_id[host.id]
        if len(hosts) == 1:
            self.hosts.remove(hosts[0])
        else:
            self.hosts[:] = [host for host in self.hosts if host.id in self.by_id]
        for part in self._parts:
            part.removed(hosts)

    def replace(self, hosts: Sequence[AgentHost], notes: ShardNotes) -> None:
        """These agents were loaded, in place of all that were here. No agent runs."""
        self.remove(tuple(self.hosts))
        self.hosts += hosts
        self.notes = notes
        self._announce(hosts)

    def woken(self, agent: str) -> None:
        """An agent that turns out to be carried may have workspaces that its class here does not declare."""
        host = self.get(agent)
        if host is None or host.files is None or hasattr(host.files, "manager"):
            return
        if self.on_files is not None:
            self.on_files()
        if self.add_workspaces is not None:
            self.add_workspaces([host])

    def _announce(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            self.by_id[host.id] = host
            if host.files is not None and self.on_files is not None:
                self.on_files()
        for part in self._parts:
            part.added(hosts)

"""A queue that serves different sorts of work in turn, so that a large batch delays nothing else for long. No I/O.

Rules:
    * A *group* is the messages of one type to one kind of agent. Groups of equal priority are served round-robin.
    * A higher priority goes first, but every eighth item goes to the group that has waited longest, so none starves.
    * A *flow* is one tenant's part of a group. A group's flows are served round-robin, and each flow in FIFO order.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

_OLDEST_EVERY: Final = 8


class Group(NamedTuple):
    """The messages of one type to one kind of agent."""

    kind: str
    type: str
    is_call: bool = False
    """Calls are kept apart from sends, so that a waiting caller is not behind a batch of the same type."""
    priority: int = 0


class Flow(NamedTuple):
    """One tenant's messages within a group."""

    group: Group
    tenant: tuple[str, ...] = ()


class FairQueue[T]:
    """Items by flow. The cost of an operation does not depend on the number of items or tenants."""

    def __init__(self) -> None:
        self.flows: dict[Flow, deque[T]] = {}
        """The flows that have items, including blocked ones."""
        self.groups: dict[Group, OrderedDict[Flow, None]] = {}
        """The flows that are not blocked. Both levels list the least recently served first."""
        self._served = 0

    def push(self, flow: Flow, item: T, *, first: bool = False) -> None:
        """Add an item at the end of its flow, or at the front."""
        if flow not in self.flows:
            self.flows[flow] = deque()
            self.unblock(flow)
        if first:
            self.flows[flow].appendleft(item)
        else:
            self.flows[flow].append(item)

    def next_flow(self, eligible: Callable[[Group], bool] | None = None) -> Flow | None:
        """Return the flow to serve next, or None if there is none."""
        groups = [*filter(eligible, self.groups)]
        if not groups:
            return None
        ignore_priority = self._served % _OLDEST_EVERY == _OLDEST_EVERY - 1
        group = groups[0] if ignore_priority else max(groups, key=attrgetter("priority"))
        return next(iter(self.groups[group]))

    def pop(self, flow: Flow) -> T:
        """Take the first item of the flow that `next_flow` has returned."""
        self._served += 1
        item = self.flows[flow].popleft()
        self.groups[flow.group] = self.groups.pop(flow.group)
        self.groups[flow.group].move_to_end(flow)
        if not self.flows[flow]:
            self.block(flow)
            del self.flows[flow]
        return item

    def block(self, flow: Flow) -> None:
        """Skip the flow that `next_flow` has returned, until `unblock`."""
        del self.groups[flow.group][flow]
        if not self.groups[flow.group]:
            del self.groups[flow.group]

    def unblock(self, flow: Flow) -> None:
        """Serve a flow again. Does nothing if it is empty or not blocked."""
        if flow in self.flows:
            self.groups.setdefault(flow.group, OrderedDict())[flow] = None

"""Counts the steps that queue for a `Limit`, so that the scheduler can keep the rest of a backlog as messages. No I/O.

A limit can only be fair between the steps that have reached it. So the scheduler holds back each *flow* separately: the
messages of one kind that agree in the labels which its limits name in ``per=`` and ``fair_by=``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from protocol.headers import labels_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from protocol.headers import Headers

Flow: TypeAlias = tuple[str, ...]
"""The values of a kind's labels, in the order of `LimitBacklog.labels`. A missing label has the value ""."""


class LimitBacklog:
    """The steps of one participant that wait for a permit."""

    def __init__(self) -> None:
        self.labels: dict[str, tuple[str, ...]] = {}
        """Kind -> the labels by which the limits of its steps have told tenants apart so far."""
        self.waiting: dict[tuple[str, Flow], int] = {}
        """(Kind, flow) -> the number of waiting steps, if there are any."""
        self.on_labels: Callable[[str], None] = lambda _kind: None
        """Called when a kind has gained a label, which changes the flows of its messages."""
        self.on_shorter: Callable[[str, Flow], None] = lambda _kind, _flow: None
        """Called when a step has stopped waiting."""
        self._steps: dict[object, tuple[str, Headers]] = {}

    def flow_of(self, kind: str, headers: Headers) -> Flow:
        """Return the flow of a message to an agent of this kind."""
        names = self.labels.get(kind)
        if not names:
            return ()
        values = labels_in(headers)
        return tuple(values.get(name, "") for name in names)

    def add(self, step: object, kind: str, headers: Headers, labels: Iterable[str]) -> None:
        """Count a step that waits for a limit with these labels."""
        self._steps[step] = kind, headers
        known = self.labels.get(kind, ())
        new = sorted({label for label in labels if label and label not in known})
        if not new:
            self._count(kind, headers)
            return
        self.labels[kind] = (*known, *new)
        self.waiting.clear()
        for waiting in self._steps.values():
            self._count(*waiting)
        self.on_labels(kind)

    def remove(self, step: object) -> None:
        """Stop counting a step, if it was counted."""
        if step not in self._steps:
            return
        kind, headers = self._steps.pop(step)
        flow = self.flow_of(kind, headers)
        self.waiting[kind, flow] -= 1
        if not self.waiting[kind, flow]:
            del self.waiting[kind, flow]
        self.on_shorter(kind, flow)

    def _count(self, kind: str, headers: Headers) -> None:
        key = kind, self.flow_of(kind, headers)
        self.waiting[key] = self.waiting.get(key, 0) + 1

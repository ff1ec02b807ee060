"""Planted bugs in deferred markers (`protocol.snapshot.idle_channels`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.machine.cuts import Cuts
from participant.machine.positions import ChannelPositions
from participant.machine.router import Router
from protocol.snapshot.chandy_lamport import ChannelClosed, SnapshotMachine
from protocol.snapshot.idle_channels import MarkedChannels

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def always_idle(patcher: Patcher) -> None:
    """Acknowledgements are not looked at."""
    patcher.method(ChannelPositions, "in_use", lambda _: lambda self: frozenset())


def never_ahead(patcher: Patcher) -> None:
    """A message leaves without the deferred marker."""
    patcher.method(Cuts, "_mark_ahead", lambda _: lambda self, now, peer, out: None)


def idle_is_empty(patcher: Patcher) -> None:
    """What was recorded on an idle channel is dropped."""
    patcher.method(
        SnapshotMachine,
        "_channels_idle",
        lambda idle: lambda *given: tuple(each for each in idle(*given) if not isinstance(each, ChannelClosed)),
    )


def word_early(patcher: Patcher) -> None:
    """The leader answers when the first member has told."""

    def make(tell: Any) -> Any:  # noqa: ANN401 - the patched method
        def hasty(self: MarkedChannels, member: str, targets: Any) -> Any:  # noqa: ANN401 - as the method
            self._untold &= {member}
            return tell(self, member, targets)

        return hasty

    patcher.method(MarkedChannels, "tell", make)


def overlap_forgets(patcher: Patcher) -> None:
    """A new epoch drops the deferred markers of the one before."""
    patcher.method(
        SnapshotMachine, "_defer", lambda defer: lambda self, *given: self._deferred.clear() or defer(self, *given)
    )


def unlogged(patcher: Patcher) -> None:
    """The log of turns gives a message the number of the marker ahead of it."""
    patcher.method(Router, "mark_ahead", lambda _: lambda self, deliveries, out: None)

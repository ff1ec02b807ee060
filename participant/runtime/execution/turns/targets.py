"""Checks the targets of messages while the turn that sends them still runs.

A kind that the cluster does not know is refused, since it is most likely misspelt. Its participant may also just be
late. So the refused turn is tried patiently (`participant.agents.failures.policies.decide`), and at once when the kind is there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.messaging.message_types import RESERVED_PREFIX, class_of
from participant.runtime.base.part import Part
from protocol.errors import NoHost, Overloaded

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from participant.machine.router import Router
    from participant.runtime.shared.program import Program
    from protocol.ids import AgentId

KINDS_NAMED_MAX = 20


class TargetCheck(Part):
    """Tells the agents of one participant to whom they can send.

    Args:
        program: The user's program.
        router: Knows who is hosted, and holds the messages to those who are not.
        wake: Lets an agent's turns run.
    """

    def __init__(self, program: Program, router: Router, wake: Callable[[AgentId], None]) -> None:
        self._program = program
        self._router = router
        self._wake = wake
        self._listed = tuple(class_of(each) for each in program.messages)
        self._hosts = program.roster.by_id
        self._refused: dict[AgentId, AgentId] = {}
        """Sender -> the target that it was refused last."""

    def entered(self, effect: EnterTopology) -> None:
        """See `Part`. Targets are checked anew, and turns run again whose target has come."""
        del effect
        for host in self._hosts.values():
            host.targets.clear()
        for sender, target in list(self._refused.items()):
            if self._knows_kind(target) and self._router.refusal(target, 0) is None:
                del self._refused[sender]
                if sender in self._hosts:
                    self._hosts[sender].retry_now(NoHost)
                    self._wake(sender)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        check = self.check
        for host in hosts:
            host.check_target = check

    def check(self, sender: AgentId, target: AgentId, message: object) -> bool:
        """See `ContextHost.check_target`. A blocking handler calls this from its thread."""
        router = self._router
        if router.reaches(target):
            return True
        if not self._knows_kind(target) and not self._may_come_later(sender, message):
            self._refused[sender] = target
            kinds = sorted(router.kinds.union(self._program.factories))
            known = ", ".join(kinds[:KINDS_NAMED_MAX]) + (", ..." if len(kinds) > KINDS_NAMED_MAX else "")
            raise NoHost(
                "unknown-kind",
                f"{sender} cannot send to {target}: no participant hosts or takes the kind "
                f"{target.partition('/')[0]}; correct the name, or start its participant. Known kinds: {known}",
            )
        refusal = router.refusal(target, 0)
        if isinstance(refusal, Overloaded):
            self._refused[sender] = target
            raise NoHost("too-many-wait", f"{sender} cannot send: {refusal}")
        return False

    def _knows_kind(self, target: AgentId) -> bool:
        kind = target.partition("/")[0]
        return kind in self._router.kinds or kind in self._program.factories

    def _may_come_later(self, sender: AgentId, message: object) -> bool:
        """Whether the message waits even for a kind that is not known.

        ``on_start`` and ``on_restored`` run while the other participants start. And a program that names a type in
        ``messages=`` says that its receiver is somewhere else.
        """
        turn = self._hosts[sender].turn
        return isinstance(message, self._listed) or (
            turn is not None and turn.envelope.type.startswith(RESERVED_PREFIX)
        )

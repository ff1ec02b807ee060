"""Checks the targets of messages while the turn that sends them still runs.

An unknown agent kind is refused, since it is probably misspelled. But its participant may just be starting late, so the
turn keeps being retried (`participant.agents.failures.policies.decide`), and immediately once the kind appears.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.messaging.message_types import RESERVED_PREFIX, class_of
from participant.runtime.base.part import Part
from protocol.errors import NoHost, Overloaded, Refused

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from participant.machine.router import Router
    from participant.runtime.shared.program import Program
    from protocol.ids import AgentId

KINDS_NAMED_MAX = 20


class TargetCheck(Part):
    """Validates the targets of one participant's outgoing messages.

    Args:
        program: The user's program.
        router: Knows which agents are hosted, and buffers messages for those that are not.
        wake: Reschedules an agent.
    """

    def __init__(self, program: Program, router: Router, wake: Callable[[AgentId], None]) -> None:
        self._program = program
        self._router = router
        self._wake = wake
        self._listed = tuple(class_of(message_type) for message_type in program.messages)
        self._hosts = program.roster.by_id
        self._refused: dict[AgentId, AgentId] = {}
        """Sender -> its most recently refused target."""

    def entered(self, effect: EnterTopology) -> None:
        """Clear the cached checks, and retry the turns whose target has become available."""
        del effect
        for host in self._hosts.values():
            host.checked_targets.clear()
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
        """Return whether the target is reachable now. Raises `NoHost` if the message may not wait for it.

        A blocking handler calls this from its thread.
        """
        router = self._router
        if router.reaches(target):
            return True
        if not self._knows_kind(target) and not self._may_come_later(sender, message):
            self._refused[sender] = target
            kinds = sorted(router.kinds.union(self._program.factories))
            known = ", ".join(kinds[:KINDS_NAMED_MAX]) + (", ..." if len(kinds) > KINDS_NAMED_MAX else "")
            error_class = Refused if self._program.has_all_kinds else NoHost
            raise error_class(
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

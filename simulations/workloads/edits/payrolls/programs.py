"""Creates the agents and messages of either release."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from simulations.workloads.edits.payrolls import release_0, release_1

if TYPE_CHECKING:
    from participant import Agent
    from simulations.workloads.edits.payrolls.oracle import Payroll

START: Final = -1
"""The number of the message that starts a payroll. A clearance has the number of its wait."""
CLASSES: Final[tuple[tuple[type[Agent], ...], ...]] = (
    (release_0.Clerk, release_0.payroll),
    (release_1.Clerk, release_1.payroll),
)
"""By release."""


def make_agent(payroll: Payroll, release: int) -> Agent:
    """Create the agent or workflow that runs a payroll."""
    agent: Any = next(cls for cls in CLASSES[release] if cls.kind == payroll.plan.kind)(payroll.agent)
    version = (release,) if payroll.plan.changes_code else ()
    agent.__cleancut_program__ = lambda: version
    # As an attribute, the payroll would be state that changes without being saved, which is refused.
    agent.assignment = lambda: (payroll, release)
    return cast("Agent", agent)


def make_message(number: int, release: int, note: str) -> object:
    """Create a message as a sender of this release does."""
    if release:
        return release_1.Payday(note) if number == START else release_1.Clearance(number, note)
    return release_0.Payday() if number == START else release_0.Clearance(number)

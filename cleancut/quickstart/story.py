"""The quickstart's scenario: the customer's order, the fake model's responses, and the moment of the kill."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from participant.testing.model import ModelCall

ORDER: Final = "Get me what I need for a tea party."
CENTS: Final = {"tea": 450, "cups": 1800, "cake": 1200, "delivery": 500}
PLANS: Final[dict[str, list[tuple[str, dict[str, Any]]]]] = {
    "desk": [("ask_buyer", {"request": "Buy tea, cups and cake."}), ("ask_courier", {"request": "Bring it over."})],
    "buyer": [("buy", {"item": item}) for item in ("tea", "cups", "cake")],
    "courier": [("buy", {"item": "delivery"})],
}
"""For each agent, the tool calls that the model makes, one in each answer. An agent's system prompt is its name."""
VICTIM: Final = "buyer"
READY: Final = "the agent is ready"
"""What each process writes into its log."""


def asker(call: ModelCall) -> str:
    """The agent that has made a request."""
    return next(text for role, text in call.messages if role == "system")


def script(call: ModelCall) -> str | list[tuple[str, dict[str, Any]]]:
    """The model's answer. It depends on the request alone, so both runs have the same model."""
    return PLANS[asker(call)][call.round : call.round + 1] or " ".join(call.results)


def is_fatal(call: ModelCall) -> bool:
    """Whether the victim dies during this request, which comes after it has paid for two things."""
    return asker(call) == VICTIM and call.round == 2

"""The rules of `Context.step` and `Context.ask`. No I/O. Pickled state may name the public classes here."""

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if not TYPE_CHECKING:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "participant.agents.steps.rules": (
                "DidNotHappen",
                "DoubtfulStep",
                "InDoubt",
                "NotDone",
                "QuestionExpired",
                "StepDiverged",
                "StepFailed",
                "StepUndecided",
            )
        },
    )

"""What answers in place of a model if CHAT_MODEL is not set. It is a server on this machine with a script."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from cleancut.testing import ModelCall, StandInModel

TIPS = """I am a stand-in for a model, and I take my time. While I write, you can reload the page, press Stop, \
or kill the agents' process and start it again. Ask me for a "mail" to see an approval, \
or say "refuse" to see what happens to a prompt that a model refuses."""


def script(call: ModelCall) -> str | int | list:
    if any("refuse" in text.lower() for role, text in call.messages if role == "user"):
        return 400
    if call.results:
        return f"I have heard back. {call.results[-1]}"
    if "mail" in call.said.lower():
        return ["I will write to Ann.", ("send_mail", {"to": "ann@example.com", "text": call.said})]
    return f"You said: {call.said[:200]}\n\n{TIPS}"


@contextmanager
def stand_in() -> Iterator[None]:
    with StandInModel(script, pause=0.1) as model:
        os.environ.update(model.environment)
        yield

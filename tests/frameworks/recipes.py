"""``make recipes``: installs each framework of `examples/recipes` separately and kills its recipe in each call.

``python -m tests.frameworks.recipes FOLDER [NAME...]`` keeps the environments in that folder.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from participant.testing import model_formats
from tests.frameworks.rig import ROOT, Rig

RECIPES = ROOT / "examples/recipes"
ROUNDS = (("tea", "milk"), ("jam",))
PROGRAMS = "tests.frameworks.programs.recipe_programs"
ORDER = "Buy tea and milk, and then jam."
FOLLOW_UP = "What have you bought?"
NO_TELEMETRY = {
    **dict.fromkeys(("OTEL_SDK_DISABLED", "CREWAI_DISABLE_TELEMETRY", "CREWAI_DISABLE_TRACKING"), "true"),
    **dict.fromkeys(("CREWAI_DISABLE_VERSION_CHECK", "HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY"), "true"),
    **dict.fromkeys(("CREWAI_TRACING_ENABLED", "ANONYMIZED_TELEMETRY"), "false"),
    "DO_NOT_TRACK": "1",
}


def bought(call):
    """Each framework tells the model of results in its own way."""
    return [what for things in ROUNDS for what in things if f"did buy {what}" in json.dumps(call.body)]


def was_declined(call):
    return "This tool call is rejected" in json.dumps(call.body)  # ADK's words


def script(call):
    for things in ROUNDS:
        if things[0] not in bought(call) and not was_declined(call):
            return [("buy", {"what": what}) for what in things]
    text = f"Bought: {', '.join(bought(call))}"
    return [("final_answer", {"answer": text})] if "final_answer" in call.tools else text


def gemini(answer):
    parts = [{"functionCall": {"name": name, "args": given}} for _, name, given in answer.calls]
    content = {"role": "model", "parts": parts or [{"text": "".join(answer.words)}]}
    return {"candidates": [{"content": content, "finishReason": "STOP"}]}, []


class RecipeRig(Rig):
    def label(self, call):
        if call in self.world.calls:
            return call.said
        if FOLLOW_UP in json.dumps(call.body):
            return "model after the follow-up"
        return f"model after {len(bought(call))} purchases" + " and a refusal" * was_declined(call)


def environment(folder, name):
    """The interpreter of an environment that has the recipe's packages and Cleancut. uv takes seconds where pip takes
    minutes.
    """
    uv = folder / "uv/bin/uv"
    python = folder / name / "bin/python"
    commands = [[sys.executable, "-m", "venv", "--without-pip", folder / venv_name] for venv_name in ("uv", name)]
    if not uv.exists():
        commands.append(
            [sys.executable, "-m", "pip", "--python", folder / "uv/bin/python", "install", "-qq", "uv>=0.9"]
        )
    commands.append(
        [uv, "pip", "install", "-q", "--python", python, "-r", RECIPES / name / "requirements.txt", "-e", ROOT]
    )
    for command in commands:
        subprocess.run(command, check=True)
    return str(python)


def works(name, python, runs, *, replies, calls):
    """Run programs of `recipe_programs` in one folder. Each of `calls` calls must be cut once and answered once."""
    with tempfile.TemporaryDirectory() as folder, RecipeRig(folder, python) as rig:
        rig.model.script = script
        try:
            came = [rig.run_with_kills(f"{PROGRAMS}:{function}", *arguments) for function, *arguments in runs]
        except AssertionError as error:
            came = [str(error)]
        answered = rig.model_calls() + rig.tool_calls()
        cut = rig.model_calls("cut") + rig.tool_calls("cut")
    print(
        f"{name}: {rig.kills} kills cut {cut.total()} calls; answered: {rig.model_calls().total()} model calls, "
        f"{rig.tool_calls().total()} others; twice: {[label for label in answered if answered[label] > 1]}; "
        f"replies: {came}",
        flush=True,
    )
    return came == replies and answered == cut and list(answered.values()) == [1] * calls


def check(name, python):
    everything = "Bought: tea, milk, jam"
    if name != "adk":
        return works(name, python, [("main", ORDER)], replies=[everything], calls=6)
    # A new process gets the second message. If it had lost the conversation or the answer, it would buy again.
    results = []
    for approves, reply, calls in [(True, everything, 8), (False, "Bought: tea, milk", 7)]:
        runs = [("with_person", ORDER, approves), ("with_person", FOLLOW_UP, approves)]
        results.append(works(name, python, runs, replies=[reply, reply], calls=calls))
    return all(results)


def main(folder, *names):
    os.environ.update(NO_TELEMETRY)
    model_formats.FORMATS["gemini-2.5-flash:generateContent"] = gemini
    names = names or sorted(file.parent.name for file in RECIPES.glob("*/recipe.py"))
    return not all([check(name, environment(Path(folder).absolute(), name)) for name in names])  # noqa: C419 - all run


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

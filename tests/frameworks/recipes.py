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
NO_TELEMETRY = {
    **dict.fromkeys(("OTEL_SDK_DISABLED", "CREWAI_DISABLE_TELEMETRY", "CREWAI_DISABLE_TRACKING"), "true"),
    **dict.fromkeys(("CREWAI_DISABLE_VERSION_CHECK", "HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY"), "true"),
    **dict.fromkeys(("CREWAI_TRACING_ENABLED", "ANONYMIZED_TELEMETRY"), "false"),
    "DO_NOT_TRACK": "1",
}


def bought(call):
    """Each framework tells the model of results in its own way."""
    return [what for things in ROUNDS for what in things if f"did buy {what}" in json.dumps(call.body)]


def script(call):
    for things in ROUNDS:
        if things[0] not in bought(call):
            return [("buy", {"what": what}) for what in things]
    text = f"Bought: {', '.join(bought(call))}"
    return [("final_answer", {"answer": text})] if "final_answer" in call.tools else text


def gemini(answer):
    parts = [{"functionCall": {"name": name, "args": given}} for _, name, given in answer.calls]
    content = {"role": "model", "parts": parts or [{"text": "".join(answer.words)}]}
    return {"candidates": [{"content": content, "finishReason": "STOP"}]}, []


class RecipeRig(Rig):
    def label(self, call):
        return call.said if call in self.world.calls else f"model after {len(bought(call))} purchases"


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


def works(name, python):
    with tempfile.TemporaryDirectory() as folder, RecipeRig(folder, python) as rig:
        rig.model.script = script
        try:
            reply = rig.run_with_kills(
                "tests.frameworks.programs.recipe_programs:main", "Buy tea and milk, and then jam."
            )
        except AssertionError as error:
            reply = str(error)
        answered = rig.model_calls() + rig.tool_calls()
        cut = rig.model_calls("cut") + rig.tool_calls("cut")
    print(
        f"{name}: {rig.kills} kills cut {cut.total()} calls; answered: {rig.model_calls().total()} model calls, "
        f"{rig.tool_calls().total()} tool calls; twice: {[label for label in answered if answered[label] > 1]}; "
        f"reply: {reply}",
        flush=True,
    )
    return reply == "Bought: tea, milk, jam" and answered == cut and list(answered.values()) == [1] * 6


def main(folder, *names):
    os.environ.update(NO_TELEMETRY)
    model_formats.FORMATS["gemini-2.5-flash:generateContent"] = gemini
    names = names or sorted(file.parent.name for file in RECIPES.glob("*/recipe.py"))
    return not all([works(name, environment(Path(folder).absolute(), name)) for name in names])  # noqa: C419 - all run


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

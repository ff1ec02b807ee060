"""What differs from one installation to the next."""

import os
from pathlib import Path

# The folder of `cleancut keys init`. The command `cleancut` reads this variable, too.
FOLDER = Path(os.environ.get("CLEANCUT_DIR", "cluster"))

# A server with the chat completions API, such as http://127.0.0.1:11434/v1. Without one, cards get a stock phrase.
MODEL_URL = os.environ.get("TEAM_MODEL_URL", "")
MODEL = os.environ.get("TEAM_MODEL", "")
MODEL_KEY = os.environ.get("TEAM_MODEL_KEY", "")

REVIEW_FROM_CENTS = 10_000
BANK_SECONDS = 1.0

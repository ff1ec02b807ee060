"""The program that keeps a long list inside a value."""

from pathlib import Path

PROGRAM = str(Path(__file__).parents[1] / "programs/long_value_program.py")

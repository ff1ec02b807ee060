"""The shared fixtures that the tests of this folder use."""

from tests.integration.in_process.tasks.history_cli import cleancut, folder

__all__ = ["cleancut", "folder"]

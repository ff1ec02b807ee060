"""The shared fixtures that the tests of this folder use."""

from tests.e2e.storage.folder_rig import cleancut, start

__all__ = ["cleancut", "start"]

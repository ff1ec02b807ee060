"""The shared fixtures that the tests of this folder use."""

from tests.e2e.storage.folder_rig import cleancut, start
from tests.e2e.web_ui.chromium import browser

__all__ = ["browser", "cleancut", "start"]

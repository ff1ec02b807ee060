"""The shared fixtures that the tests of this folder use."""

from tests.e2e.web_ui.chromium import browser
from tests.e2e.web_ui.page_rig import open_tab, operator, tab

__all__ = ["browser", "open_tab", "operator", "tab"]

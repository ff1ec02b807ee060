"""The shared fixtures that the tests of this folder use."""

from tests.integration.in_process.sleep.sleeping_guests import inn

__all__ = ["inn"]

"""The shared fixtures that the tests of this folder use."""

from tests.integration.with_servers.security.erasure_rig import site

__all__ = ["site"]

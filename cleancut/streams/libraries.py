"""Checks for an optional client library when a source or sink is created, since later errors are only retried."""

from __future__ import annotations

from importlib.util import find_spec

from protocol.advice import install_command
from protocol.errors import ConfigError


def require_library(module: str, extra: str, user: str) -> None:
    """Raise `ConfigError` unless a module is installed."""
    if find_spec(module) is None:
        raise ConfigError(user, f"needs the module {module}: {install_command(extra)}")

"""Serves a kind of agents over the A2A protocol.

::

    Participant(hosts=[Desk, *cleancut.a2a.HOSTS], folder="./desk")  # the agents' program
    app = cleancut.a2a.app("desk", Client(folder="./desk"), url="https://desk.example.com")  # the web server

Only `app` needs ``a2a-sdk``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    from cleancut.a2a.server import app as app
    from cleancut.a2a.tasks import HOSTS as HOSTS
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__, {"cleancut.a2a.server": ("app",), "cleancut.a2a.tasks": ("HOSTS",)}
    )

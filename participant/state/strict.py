"""The error of the checks that ``strict=True`` turns on."""

from __future__ import annotations

from protocol.errors import LocalProtocolError


class StrictError(LocalProtocolError):
    """A turn has made a mistake that could lose or repeat work.

    Its message skips its remaining attempts. A retry would make the same mistake, or would get past it by replaying a
    finished step.
    """

"""Makes this version leave the records of an earlier release, so that adoption is tested without a second process.

``tests/integration/in_process/deploys/test_adoption.py`` checks the same against the real release.
"""

from contextlib import contextmanager, nullcontext

import pytest

from participant.agents.context import Context
from participant.agents.replay.history import Standing
from participant.agents.steps.nested import InnerContext
from participant.legacy.adoption import LEVEL_0
from participant.runtime.execution.replay import identities, records


@contextmanager
def without_scripts():
    """Let edits reach the tolerant rules, as they do on accepted code and when a turn is adopted."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Context, "has_script", property(lambda _: False))
        patch.setattr(InnerContext, "has_script", False)
        patch.setattr(records.RunRecords, "tolerates_edits", True)
        yield


@contextmanager
def as_earlier_release(level=0):
    """Record turns as release 0.8.0 did at a level. The checks are still today's."""
    with nullcontext() if level == 3 else without_scripts(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(InnerContext, "has_script", False)
        patch.setattr(records, "standing_of", lambda *_: Standing.UNKNOWN)
        if level == 0:
            patch.setattr(identities, "EXACT", LEVEL_0)
        yield

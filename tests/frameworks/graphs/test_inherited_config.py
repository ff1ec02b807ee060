"""What a nested graph inherits from its node is not part of its input, before or after a restart."""

import json

import pytest

from cleancut.adapters.pinned import own_config


@pytest.mark.parametrize("section", ["configurable", "metadata"])
@pytest.mark.parametrize("value", ["ann", 123_456, 0.5])
def test_a_value_from_a_checkpoint_still_counts_as_inherited(section, value):
    outer = {section: {"user": value, "order": 1}}
    first_run = {section: {"user": value, "order": 2}}
    replay = json.loads(json.dumps(first_run))
    assert own_config(first_run, outer)[section] == own_config(replay, outer)[section] == {"order": 2}
    assert own_config(replay, outer, legacy=True)[section] == replay[section]

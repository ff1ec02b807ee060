"""When the log of a host that has left may go."""

import pytest

from participant.runtime.persistence.postgres.obsolete_logs import ShutdownMarker
from protocol.restore.ancestry import Ancestry


@pytest.mark.parametrize(
    ("horizon", "ancestry", "is_obsolete"),
    [
        pytest.param(11, Ancestry(incarnation=2), True, id="all kept epochs are later"),
        pytest.param(10, Ancestry(incarnation=2), False, id="its agents may still wait for a host"),
        pytest.param(20, Ancestry(incarnation=3, through=((2, 10),)), True, id="a rollback to its last epoch"),
        pytest.param(20, Ancestry(incarnation=3, through=((2, 9),)), False, id="a rollback behind it"),
        pytest.param(20, Ancestry(incarnation=3, through=((1, 15),)), False, id="its incarnation was given up"),
        pytest.param(20, Ancestry(incarnation=9, known_from=5), False, id="the ledger does not remember"),
        pytest.param(20, Ancestry(incarnation=1), False, id="whoever asks is behind"),
    ],
)
def test_a_log_is_deleted_only_if_all_retained_epochs_have_its_input(horizon, ancestry, is_obsolete):
    assert ShutdownMarker(incarnation=2, session=7, epoch=10).is_obsolete(horizon, ancestry) is is_obsolete

"""Under faults, a turn of an earlier release continues on unchanged code, and is then protected from edits (I104)."""

import pytest

from simulations.workloads.adopted.programs import SPELLINGS
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_old_payment_is_replayed_and_an_edit_is_stopped():
    replayed = {f"adopted.replayed_{spelling}" for spelling in SPELLINGS}
    run_until_reached("adopted", {*replayed, "adopted.edit_stopped"}, seeds=range(20))

import pytest

from participant.agents.library_patches import LIBRARY_PATCHES
from tests.frameworks.rig import Rig


@pytest.fixture
def rig(tmp_path, monkeypatch):
    """A `Rig`. Clients and `act` in the test's own process reach its model and its world, too."""
    with Rig(tmp_path) as made:
        for name, value in made.environment.items():
            monkeypatch.setenv(name, value)
        yield made


@pytest.fixture
def replaced_functions():
    """Keep the libraries' functions replaced, as a running participant does."""
    with LIBRARY_PATCHES:
        yield

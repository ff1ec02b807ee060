import pytest

from tests.integration.in_process.sagas.agency import FORMS, agency


@pytest.fixture(autouse=True)
def empty_agency():
    agency.__init__()


@pytest.fixture(params=FORMS)
def form(request):
    return request.param

"""Tests that need something that a clone lacks are skipped with a message, and fail in CI."""

import pytest

from tests.support import prerequisites
from tests.support.prerequisites import ROOT, others_cases, program, shared_path


@pytest.fixture
def shared(monkeypatch, tmp_path):
    """Where the tests look for the folder `shared`: nothing is there yet."""
    monkeypatch.setattr(prerequisites, "SHARED", tmp_path / "shared")
    return tmp_path / "shared"


def test_root_is_the_repository():
    assert (ROOT / "pyproject.toml").is_file()


def test_missing_third_party_vectors_skip_with_a_reason(monkeypatch, shared):
    monkeypatch.delenv("CI", raising=False)
    with pytest.raises(pytest.skip.Exception, match=r"not in the repository, since .* licence: .*shared is missing"):
        shared_path("vectors/cases.json")
    assert others_cases("vectors/cases.json") == []


def test_missing_third_party_vectors_fail_in_ci(monkeypatch, shared):
    monkeypatch.setenv("CI", "true")
    for read in (shared_path, others_cases):
        with pytest.raises(FileNotFoundError, match="shared is missing"):
            read("vectors/cases.json")


@pytest.mark.parametrize("ci", ["true", ""])
def test_missing_file_in_an_existing_vector_folder_is_always_an_error(monkeypatch, shared, ci):
    monkeypatch.setenv("CI", ci)
    shared.mkdir()
    for read in (shared_path, others_cases):
        with pytest.raises(FileNotFoundError, match=r"cases\.json is missing"):
            read("cases.json")
    (shared / "cases.json").write_text('[{"name": "one"}]')
    assert others_cases("cases.json") == [{"name": "one"}]


def test_a_missing_program_is_a_skip_with_the_package_to_install_and_a_failure_in_ci(monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    with pytest.raises(
        pytest.skip.Exception, match=r"no-such-program is not installed.*apt-get install no-such-program"
    ):
        program("no-such-program")
    monkeypatch.setenv("CI", "true")
    with pytest.raises(FileNotFoundError, match="apt-get install no-such-program"):
        program("no-such-program")


def test_a_daemon_is_found_though_its_folder_is_not_in_the_path(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.setenv("CI", "true")
    assert program("ldconfig").endswith("sbin/ldconfig")

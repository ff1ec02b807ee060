"""The compatibility check covers every public module of `cleancut`."""

import pytest

import cleancut

pytest.importorskip("compat", reason="the sdist does not include the compatibility checks")

from compat.api.check import check_scope
from compat.support.report import Report


def test_scope_covers_every_module():
    report = Report()
    check_scope(report)
    assert report.passed
    assert not report.failed


@pytest.mark.parametrize("file", ["billing.py", "billing/__init__.py"])
def test_unlisted_module_fails_with_remedy(file, tmp_path, monkeypatch, capsys):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    (tmp_path / "_private.py").touch()
    monkeypatch.setattr(cleancut, "__path__", [str(tmp_path)])
    report = Report()
    check_scope(report)
    assert report.failed == 1
    assert "cleancut.billing: add it to PUBLIC_MODULES" in capsys.readouterr().out

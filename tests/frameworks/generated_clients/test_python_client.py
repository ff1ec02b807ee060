"""The guide's Python client and `shop_client.py`, on a package that openapi-python-client has generated."""

import os
import shutil

import pytest

from tests.frameworks.generated_clients.generators import PYTHON_GENERATOR
from tests.frameworks.generated_clients.guide import GUIDE, HERE, follow_section, running_shop
from tests.support.manual.doc_pages import Command, blocks
from tests.support.prerequisites import leave_out


@pytest.mark.timeout(600)
def test_a_generated_python_client_calls_starts_a_workflow_and_searches(tmp_path, monkeypatch):
    if not PYTHON_GENERATOR.exists():
        leave_out("openapi-python-client is not installed. Run: make python-generator")
    monkeypatch.setenv("PATH", f"{PYTHON_GENERATOR.parent}{os.pathsep}{os.environ['PATH']}")
    (tmp_path / "client.py").write_text(blocks(GUIDE, "python")[1].text)
    shutil.copy(HERE / "shop_client.py", tmp_path)
    with running_shop(tmp_path) as shell:
        follow_section(shell, "openapi-python-client")
        shell.carry_out(Command("python -W error::SyntaxWarning -W error::DeprecationWarning shop_client.py", 0))

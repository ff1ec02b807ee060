"""The guide's Go client and `shop_client.go`, on a package from OpenAPI Generator. `make test-generators` runs it."""

import shutil

import pytest

from tests.frameworks.generated_clients.generators import JAR
from tests.frameworks.generated_clients.guide import GUIDE, HERE, follow_section, running_shop
from tests.support.manual.doc_pages import Command, blocks
from tests.support.prerequisites import leave_out, program


@pytest.mark.timeout(900)
def test_a_generated_go_client_calls_starts_a_workflow_and_searches(tmp_path, monkeypatch):
    program("java")
    program("go")
    if not JAR.exists():
        leave_out("OpenAPI Generator has not been fetched. Run: make test-generators")
    monkeypatch.setenv("GOPROXY", "off")  # the client needs only Go's own library
    (tmp_path / "openapi-generator-cli.jar").symlink_to(JAR)
    (tmp_path / "client.go").write_text(blocks(GUIDE, "go")[0].text)
    shutil.copy(HERE / "shop_client.go", tmp_path)
    with running_shop(tmp_path) as shell:
        follow_section(shell, "openapi-generator-cli")
        shell.carry_out(Command("go run shop_client.go", 0))

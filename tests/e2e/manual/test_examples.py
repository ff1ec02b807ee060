"""The project of `cleancut new` and the example with models, as their readers run them."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import yaml

from coordinator.cli.root import run
from tests.support.manual.doc_pages import ROOT

pytestmark = pytest.mark.timeout(300)

SMALL_MODELS = """
import os, zlib
import numpy as np

def embed(sentences) -> np.ndarray:
    print("embedding", len(sentences), flush=True)
    rows = np.array([np.bincount([zlib.crc32(w.encode()) % 999 for w in s.split()], minlength=999) for s in sentences])
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)

def write(question, facts) -> str:
    if os.environ.get("DIE"):
        os.kill(os.getpid(), 9)
    return facts[0] if len(facts) == 1 else "Who knows."
"""


def said(*command, cwd, code=0, **variables):
    done = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def project(tmp_path):
    assert run(["new", str(tmp_path / "my team"), "--fleet", "database"]) == 0
    return tmp_path / "my team"


@pytest.mark.thorough
def test_the_demo_of_a_new_project_asks_its_model_again_only_after_a_refusal(project):
    prompts = []

    class Model(BaseHTTPRequestHandler):
        def do_POST(self):
            prompts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["messages"][0]["content"])
            self.send_response(200 if self.path == "/v1/chat/completions" else 404)
            self.end_headers()
            text = "Hooray!" if len(prompts) > 1 and "urllib" not in self.headers["User-Agent"] else None
            self.wfile.write(json.dumps({"choices": [{"message": {"content": text}}]}).encode())

    with HTTPServer(("127.0.0.1", 0), Model) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/v1"
            out = said("make", "demo", cwd=project, TEAM_MODEL_URL=url, no_proxy="127.0.0.1")
        finally:
            server.shutdown()
    assert "SIGTERM to the reviewer: it ends with 0" in out
    assert "o2: Hooray!\neach order was charged once and sent once" in out
    assert [prompt.split()[-1] for prompt in prompts] == ["birthday", "birthday", "wedding"]


@pytest.mark.thorough
def test_the_tests_of_a_new_project_pass_and_its_simulation_finds_a_lost_order(project):
    assert "5 passed" in said("make", "test", cwd=project)
    agents = project / "agents.py"
    agents.write_text(agents.read_text().replace('ctx.send("mailer/main", card)', ""))
    assert "no_order_is_lost_or_doubled is broken" in said(
        sys.executable, "-m", "pytest", "test_simulation.py", cwd=project, code=1
    )


def test_nothing_is_overwritten(project, capsys):
    (project / "agents.py").write_text("mine")
    assert run(["new", str(project)]) == 6
    assert run(["new", str(project / "agents.py")]) == 1
    assert "is not empty" in capsys.readouterr().err
    assert (project / "agents.py").read_text() == "mine"


def test_a_wheel_writes_the_same_project(project, tmp_path):
    said(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path, cwd=ROOT)
    shutil.unpack_archive(next(tmp_path.glob("*.whl")), tmp_path / "site", "zip")
    said(sys.executable, "-m", "coordinator.cli", "new", "../other", "--fleet", "database", cwd=tmp_path / "site")
    one, other = ({path.name: path.read_text() for path in made.iterdir()} for made in (project, tmp_path / "other"))
    assert one == other
    assert "test_shop.py" in said(sys.executable, "-m", "coordinator.cli", "new", "../small", cwd=tmp_path / "site")
    assert "kustomization.yaml" in said(
        sys.executable, "-m", "coordinator.cli", "new", "../raft", "--fleet", "raft", cwd=tmp_path / "site"
    )


def test_compose_gives_nobody_the_key_of_the_authority_or_the_password_of_the_superuser(tmp_path):
    project = tmp_path / "team"
    assert run(["new", str(project), "--fleet", "raft"]) == 0
    services = yaml.safe_load((project / "compose.yaml").read_text())["services"]
    *shell, script = services.pop("keys")["command"]
    for volume in ("authority", "keys", "worker-keys", "store"):
        (tmp_path / volume).mkdir()
    script = re.sub(r"(?<=[ :])/", f"{tmp_path}/", script)
    said(*shell, f'cleancut() {{ "{sys.executable}" -m cleancut "$@"; }}\n{script}', cwd=ROOT)
    mounted = {mount.split(":")[0] for service in services.values() for mount in service["volumes"]}
    files = {file.name for volume in mounted for file in (tmp_path / volume).rglob("*")}
    assert {"c1.key", "participant.key"} <= files
    assert "ca.key" not in files
    assert "POSTGRES_USER" not in services["postgres"]["environment"]
    assert "POSTGRES_PASSWORD" not in str(services["worker-0"])


def test_the_library_continues_after_a_kill_in_a_model_call(tmp_path):
    """With small functions in place of the models, which need torch."""
    shutil.copy(ROOT / "examples/library/library.py", tmp_path)
    (tmp_path / "models.py").write_text(SMALL_MODELS)
    command = (sys.executable, "library.py", "books", "The bridge of Belford is how long?")
    assert "embedding 15" in said(*command, cwd=tmp_path, code=-signal.SIGKILL, DIE="1")
    again = said(*command, cwd=tmp_path)
    assert "embedding 1" not in again
    assert again.endswith("The bridge of Belford is 48 metres long.\n")


def test_the_example_that_users_copy_works():
    """In a pytest of its own, as a user runs it."""
    command = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-q", "examples/test_charged_once.py")
    assert "1 passed" in said(*command, cwd=ROOT)

"""What a newcomer meets first: the lock file, the Makefile, the CI script and the folders' READMEs."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.runner.lowest import TOOLS, at_lower_bound, requirements

ROOT = Path(__file__).parents[2]
LOCK = (ROOT / "requirements.lock").read_text(encoding="utf-8")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def locked(lock: str = LOCK) -> dict[str, str]:
    return dict(re.findall(r"^([a-z0-9-]+)==([^\s;]+)", lock, re.MULTILINE))


def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def test_lock_file_satisfies_every_requirement_of_the_project() -> None:
    """Whoever adds a dependency runs `make lock`; else a fresh clone installs without it."""
    requirements = PROJECT["project"]["dependencies"] + PROJECT["project"]["optional-dependencies"]["dev"]
    versions = locked()
    for text in requirements:
        requirement = Requirement(text)
        name = canonical(requirement.name)
        assert name in versions, f"{text} is not in requirements.lock: run `make lock`"
        assert requirement.specifier.contains(versions[name]), f"{text} against {versions[name]}: run `make lock`"


def test_the_quick_lock_file_is_a_complete_subset_of_the_full_one() -> None:
    quick = locked((ROOT / "requirements-quick.lock").read_text(encoding="utf-8"))
    assert quick.items() <= locked().items(), "run `make lock`"
    needed = PROJECT["project"]["dependencies"] + PROJECT["dependency-groups"]["quick"]
    assert {canonical(Requirement(text).name) for text in needed} <= quick.keys(), "run `make lock`"


@pytest.mark.parametrize("file", ["requirements.lock", "requirements-quick.lock"])
def test_lock_file_holds_the_build_backends_because_nothing_is_built_in_isolation(file: str) -> None:
    assert {"hatchling", "editables", "setuptools"} <= set(locked((ROOT / file).read_text(encoding="utf-8")))


def write_wheel(folder: Path, name: str, version: str, metadata: str) -> str:
    """Write an empty package, and return its entry for a lock file."""
    path = folder / f"{name}-{version}-py3-none-any.whl"
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return f"{name}=={version} --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}\n"


def test_a_later_release_does_not_change_what_a_lock_file_installs(tmp_path: Path) -> None:
    """When pip 23 resolves a requirement with an extra, it ignores the locked version and takes the newest."""
    pytest.importorskip("pip")
    lock = write_wheel(tmp_path, "shop", "1.0", "Requires-Dist: tokens[crypto]>=1")
    lock += write_wheel(tmp_path, "tokens", "1.0", "Provides-Extra: crypto")
    write_wheel(tmp_path, "tokens", "2.0", "Provides-Extra: crypto")
    (tmp_path / "lock").write_text(lock)
    options = re.search(r"^AS_LOCKED := (.*)$", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)[1]

    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--find-links", ".", "--target", "installed"]
    subprocess.run([*pip, *options.split(), "-r", "lock"], cwd=tmp_path, check=True)

    installed = sorted(path.stem for path in (tmp_path / "installed").iterdir())
    assert installed == ["shop-1.0", "tokens-1.0"]


def test_lock_file_names_no_place_and_hashes_every_package() -> None:
    """It must work with whatever index the reader's pip is set up for."""
    assert "://" not in LOCK
    assert "--index-url" not in LOCK
    assert "--find-links" not in LOCK
    entries = re.split(r"^(?=[a-z0-9])", LOCK, flags=re.MULTILINE)[1:]
    assert len(entries) == len(locked())
    for entry in entries:
        assert "--hash=sha256:" in entry, entry


@pytest.mark.parametrize("target", ["demo", "test", "test-all", "check", "bench", "bench-full", "lock", "format"])
def test_makefile_target_brings_up_the_virtual_environment_first(target: str) -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    rule = re.search(rf"^{target}: (.*?)( ##.*)$", makefile, re.MULTILINE)
    assert rule is not None, f"no documented target {target}"
    assert ("$(QUICK_STAMP)" if target in {"demo", "test"} else "$(STAMP)") in rule.group(1)


def test_make_alone_lists_the_targets() -> None:
    listing = subprocess.run(["make", "-C", str(ROOT)], capture_output=True, text=True, timeout=50, check=True).stdout
    for target in ("demo", "test", "check", "bench", "lock"):
        assert re.search(rf"make {target} ", listing), listing


MAKE = """#!/bin/bash
echo "$*" >>calls
if [[ " $FAILING " = *" ${*: -1} "* ]]; then printf '%s\\n' "FAILED in ${*: -1}" "1 failed in 2s"; exit 2; fi
echo "9 passed in 2s"
"""


def run_ci(tree: Path, failing: list[str]) -> subprocess.CompletedProcess[str]:
    """The real script, in a repository whose `make` and `python` only answer."""
    shutil.copytree(ROOT / ".ci", tree / ".ci")
    (tree / ".venv/bin").mkdir(parents=True)
    for name, text in (("make", MAKE), ("python", "#!/bin/bash\n")):
        (tree / ".venv/bin" / name).write_text(text)
        (tree / ".venv/bin" / name).chmod(0o755)
    subprocess.run(["git", "init", "--quiet"], cwd=tree, check=True)
    variables = {"PATH": f"{tree}/.venv/bin:{os.environ['PATH']}", "FAILING": " ".join(failing)}
    return subprocess.run([tree / ".ci/run"], env=variables, capture_output=True, text=True, check=False)


def test_ci_fails_with_a_check_that_runs_in_the_background(tmp_path: Path) -> None:
    done = run_ci(tmp_path / "tree", ["source-seeds"])
    assert done.returncode == 1
    assert "FAILED in source-seeds" in done.stdout


@pytest.mark.parametrize("failing", [[], ["test"], ["test-long"], ["test", "test-long"]], ids=" ".join)
def test_ci_runs_both_tiers_shows_all_failures_and_ends_with_a_closing_line(failing: list[str], tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    done = run_ci(tree, failing)
    assert done.returncode == bool(failing), done.stderr
    called = re.findall(r"(?<!\S)[a-z][a-z-]+", (tree / "calls").read_text())
    in_background = ["check", "seaweedfs", "kafka-broker", "test-lowest", "source-seeds"]
    assert called == ["venv", "debian", *in_background, "test", "test-long"]
    timed = re.findall(r"^(?: +\d+ s){2}  (.+)$", done.stdout, re.MULTILINE)
    assert {"install", "make test", "make test-long"} <= set(timed)
    summary = done.stdout[re.search(r"^make test.*:$", done.stdout, re.MULTILINE).start() :].splitlines()
    assert [line for line in summary if line.startswith("FAILED")] == [f"FAILED in {tier}" for tier in failing]
    assert summary[-1] == ("1 failed in 2s" if failing else "9 passed in 2s")


def test_no_quick_test_and_none_in_process_needs_another_program_or_root() -> None:
    """Such a test belongs in integration/with_servers, e2e or stores."""
    folders = re.search(r"^QUICK := .*,(.*)\)$", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)[1]
    needs = re.compile(
        r"^from tests\.(support\.servers[.\w]*|integration\.broker) "
        r"|^from tests\.support\.prerequisites .*\b(program|small_disk)\b",
        re.MULTILINE,
    )
    files = [
        file
        for folder in (*folders.split(), "integration/in_process")
        for file in (ROOT / "tests" / folder).rglob("*.py")
    ]
    assert len(files) > 100
    assert [file.name for file in files if needs.search(file.read_text(encoding="utf-8"))] == ["test_prerequisites.py"]


def test_shared_code_is_not_imported_from_test_files() -> None:
    imports_a_helper = re.compile(r"^ *from tests\.[.\w]+\.test_\w+ import (?![\s(]*(test_|\*))", re.MULTILINE)
    files = (ROOT / "tests").rglob("*.py")
    assert [file.name for file in files if imports_a_helper.search(file.read_text(encoding="utf-8"))] == []


def test_every_dependency_has_a_lower_bound_to_be_tested_at() -> None:
    assert at_lower_bound("aiohttp>=3.14,<4") == "aiohttp==3.14"
    assert at_lower_bound("zstd>=1; python_version<'3.14'") == 'zstd==1; python_version < "3.14"'
    with pytest.raises(ValueError, match=r"rich<15 in pyproject\.toml needs one lower bound"):
        at_lower_bound("rich<15")
    assert len(requirements()) == len(PROJECT["project"]["dependencies"]) + len(["pydantic", *TOOLS])


@pytest.mark.parametrize(
    "folder", ["cleancut", "protocol", "participant", "coordinator", "simulations", "tests", "examples"]
)
def test_every_top_level_folder_says_what_belongs_there(folder: str) -> None:
    assert (ROOT / folder / "README.md").read_text(encoding="utf-8").startswith(f"# {folder}\n")

"""Records and checks the coordinator's settings and the environment variables."""

import importlib
import json
import re
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from compat.api.scope import PRODUCT
from compat.support.environment import page
from compat.support.report import Report

BASE = 'id = "c1"\ncluster = "shop"\ndata_dir = "/d"\nstore = "/s"\nsecret_file = "/secret"\n'

GROUP = '[tls]\nca = "/ca"\ncert = "/cert"\nkey = "/key"\n[peers.c2]\nraft = "10.0.0.2:7500"\nhttp = "10.0.0.2:7400"\n'

HTTPS = '[http_tls]\ncert = "/cert"\nkey = "/key"\n'

SAMPLE_VALUES: dict[str, list[Any]] = {
    "id": ["c9"],
    "cluster": ["other"],
    "data_dir": ["/other"],
    "store": ["/other", "file:/other"],
    "http": ["127.0.0.1:0", "[::1]:7401"],
    "raft": ["10.0.0.1:7501"],
    "secret_file": ["/other"],
    "timing": ["slow", "normal"],
    "lease_ms": [5000],
    "hosts": [["shop.example", "other.example"]],
    "log_json": [True],
    "log_level": ["debug", "warning", "error", "info"],
    "allow_plain_http": [True],
    "rejoin": [True],
    "join": [True],
    "tls.ca": ["/other"],
    "tls.cert": ["/other"],
    "tls.key": ["/other"],
    "http_tls.ca": ["/other"],
    "http_tls.cert": ["/other"],
    "http_tls.key": ["/other"],
    "policy.kind": ["manual", "event", "adaptive", "periodic"],
    "policy.interval_ms": [1234],
    "policy.pause_ms": [0],
    "policy.deadline_ms": [1234],
    "policy.tolerable_failures": [3],
    "policy.max_concurrent": [2],
    "policy.recovery": ["manual", "off", "auto"],
    "policy.takeover_after_ms": [0],
    "policy.silence_timeout_ms": [45000],
    "policy.max_rollbacks": [0],
    "policy.rollback_window_ms": [1234],
    "policy.durability": ["turn", "epoch"],
    "policy.fallback": ["refuse", "newest-good"],
    "policy.output_wait_ms": [0],
    "policy.after_turns": [0],
    "policy.after_bytes": [0],
    "policy.overhead_percent": [2.5],
    "policy.min_interval_ms": [1234],
    "policy.max_interval_ms": [123456],
    "policy.keep_history_ms": [0],
    "policy.keep_last": [5],
    "policy.keep_hourly": [0],
    "policy.keep_daily": [0],
    "policy.keep_weekly": [4],
    "policy.keep_monthly": [12],
    "policy.keep_yearly": [3],
    "policy.keep_within_ms": [7200000],
    "policy.keep_all": [True],
    "peers.c2.raft": ["10.0.0.3:7500"],
    "peers.c2.http": ["10.0.0.3:7400"],
    "fences.receipts": ["file:/receipts.jsonl"],
}
"""Valid values for each key of the settings file. The first value must differ from the default."""

INTERNAL = {"CLEANCUT_ALLOW_FAILPOINTS", "CLEANCUT_FAILPOINTS", "SIM_OUTPUT", "SIM_RESULT", "SIM_WINDOW"}
"""Variables used only by Cleancut's tests, or between its own processes."""


def settings_text(key: str, given: Any) -> str:
    """Return a complete settings file in which `key` has the given value."""
    text = BASE + {"tls": GROUP, "peers": GROUP, "rejoin": GROUP, "join": GROUP, "http_tls": HTTPS}.get(
        key.partition(".")[0], ""
    )
    document = tomllib.loads(text)
    *tables, name = key.split(".")
    parent = document
    for table in tables:
        parent = parent.setdefault(table, {})
    parent[name] = given
    lines = [f"{name} = {json.dumps(value)}" for name, value in document.items() if not isinstance(value, dict)]
    for table, entries in document.items():
        if isinstance(entries, dict) and not any(isinstance(value, dict) for value in entries.values()):
            lines += [f"[{table}]", *(f"{name} = {json.dumps(value)}" for name, value in entries.items())]
        elif isinstance(entries, dict):
            for name, inner in entries.items():
                lines += [f"[{table}.{name}]", *(f"{key} = {json.dumps(value)}" for key, value in inner.items())]
    return "\n".join(lines) + "\n"


def describe_settings() -> dict[str, Any]:
    """Return sample files and equivalent environment variables for every documented setting."""
    known = set()
    for part in page("docs/reference/settings.md").partition("\n## Participant")[0].split("\n### "):
        table = re.match(r"`\[([\w.]+)\]`", part)
        known |= {f"{table[1]}.{key}" if table else key for key in re.findall(r"(?m)^\| `(\w+)` \|", part)}
    known = {key for key in known - {"tls", "http_tls", "policy", "peers", "fences"} if not key.startswith("peers.")}
    given = {key for key in SAMPLE_VALUES if not key.startswith(("peers.", "fences."))}
    assert known == given, f"update SAMPLE_VALUES: add {sorted(known - given)}, remove {sorted(given - known)}"
    samples = {}
    for key, values in SAMPLE_VALUES.items():
        environments = []
        # Lists and tables have a different syntax in environment variables.
        if not key.startswith(("peers.", "fences.")) and not isinstance(values[0], list):
            name = f"CLEANCUT_{key.replace('.', '_').upper()}"
            environments = [{name: value if isinstance(value, str) else json.dumps(value)} for value in values]
        samples[key] = {"files": [settings_text(key, value) for value in values], "variables": environments}
    return samples


def check_settings(report: Report, expected: dict[str, Any], label: str) -> None:
    """Check that each sample file loads, and that each variable has the same effect as its key."""
    from coordinator import load_config

    with tempfile.TemporaryDirectory(prefix="compat-") as temporary:
        path = Path(temporary) / "c.toml"

        def load(text: str, variables: dict[str, str] | None = None) -> Any:
            path.write_text(text)
            try:
                return load_config(path, env=variables or {})
            except Exception as error:
                return f"{type(error).__name__}: {error}".replace(temporary, "")

        defaults = load(BASE)
        for key, known in expected.items():
            for number, text in enumerate(known["files"]):
                from_file = load(text)
                if not report.check(not isinstance(from_file, str), f"{label}: setting {key}", f"{from_file}\n{text}"):
                    continue
                if number == 0:
                    report.check(from_file != defaults, f"{label}: setting {key} has no effect")
                if known["variables"]:
                    ((name, value),) = known["variables"][number].items()
                    others = text
                    if "." not in key and key not in ("rejoin", "join") and key not in BASE:
                        others = re.sub(rf"(?m)^{key} = .*\n", "", text)
                    from_variable = load(others, {name: value})
                    report.check(
                        from_variable == from_file,
                        f"{label}: variable {name}={value}",
                        from_variable if isinstance(from_variable, str) else "",
                    )


def environment_variables() -> list[str]:
    """Return the public environment variables that occur in the source."""
    names = set()
    for package in sorted(PRODUCT):
        for file in Path(importlib.import_module(package).__file__ or "").parent.rglob("*.py"):
            names |= set(re.findall(r"\b(?:CLEANCUT|SIM)_[A-Z_]*[A-Z]\b", file.read_text()))
    return sorted(names - INTERNAL)

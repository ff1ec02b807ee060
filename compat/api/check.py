"""Checks that this checkout still has every name, command, route and setting of each release."""

import json
import pkgutil

import cleancut
from compat.api.commands import compare_command, describe_commands, exit_codes
from compat.api.comparison import Comparison
from compat.api.routes import ApiServer
from compat.api.scope import INTERNAL_MODULES, PUBLIC_MODULES
from compat.api.settings import check_settings, environment_variables
from compat.api.simulate_options import option_error
from compat.api.surface import Surface
from compat.support.environment import RELEASES, RELEASES_FOLDER
from compat.support.report import Report


def check_scope(report: Report) -> None:
    """Check that the scope covers every module directly under `cleancut`, so that no release is recorded without it."""
    for module in pkgutil.iter_modules(cleancut.__path__):
        if module.name.startswith("_"):
            continue
        name = f"cleancut.{module.name}"
        report.check(
            name in PUBLIC_MODULES or name in INTERNAL_MODULES,
            f"the API check does not cover {name}",
            "add it to PUBLIC_MODULES in compat/api/scope.py, or to INTERNAL_MODULES if users do not import it",
        )


def check_api(report: Report, api: ApiServer) -> None:
    """Check everything in every release's `api.json`."""
    check_scope(report)
    releases = {release: json.loads((RELEASES_FOLDER / release / "api.json").read_text()) for release in RELEASES}
    surface = Surface(name for old in releases.values() for name in old["names"])
    current_commands = describe_commands()
    variables = environment_variables()
    codes = exit_codes(api.folder)
    for release, old in releases.items():
        comparison = Comparison(old, surface)
        for name, description in old["names"].items():
            new = surface.names.get(name)
            problems = ["was removed"] if new is None else comparison.definition(description, new)
            report.check(not problems, f"{release}: {name}", "; ".join(problems))
        for name, description in old["commands"].items():
            problems = compare_command(description, current_commands.get(name))
            report.check(not problems, f"{release}: command {name}", "; ".join(problems))
        for route in old["routes"]:
            report.check(route in api.routes, f"{release}: route {route} was removed")
        for route, keys in old["bodies"].items():
            for key in keys if route in api.routes else ():
                # No key accepts a nested list, so the request has no effect.
                error = api.error(route, {key: [[]]})
                report.check(
                    error.get("code") != "unknown-key", f"{release}: {route} does not know the key {key} any more"
                )
        for name in old["variables"]:
            report.check(name in variables, f"{release}: variable {name} was removed")
        for option, values in old["words"].items():
            for value in values:
                reason = option_error(option, value)
                report.check(not reason, f"{release}: {option} no longer accepts {value!r}", reason)
        for name, code in old["exit codes"].items():
            report.check(codes.get(name) == code, f"{release}: exit code {code} ({name})", f"is {codes.get(name)}")
        check_settings(report, old["settings"], release)

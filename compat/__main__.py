"""The command line of the compatibility checks. Run `python -m compat` from the repository's root."""

import signal
import sys
import traceback
from pathlib import Path

import click

from compat.data import shop
from compat.data.agency import check as agency_check
from compat.data.agency import record as agency_record
from compat.data.bureau import check as bureau_check
from compat.data.bureau import record as bureau_record
from compat.data.depot import check as depot_check
from compat.data.depot import record as depot_record
from compat.data.desk import check as desk_check
from compat.data.desk import record as desk_record
from compat.data.kiosk import check as kiosk_check
from compat.data.kiosk import record as kiosk_record
from compat.data.market import check as market_check
from compat.data.market import record as market_record
from compat.data.office import check as office_check
from compat.data.office import record as office_record
from compat.data.studio import check as studio_check
from compat.data.studio import record as studio_record
from compat.support.environment import RELEASES_FOLDER, isolate_environment
from compat.support.report import Report

RECORDERS = {
    name: module.record_fixture
    for module in (
        depot_record,
        desk_record,
        studio_record,
        office_record,
        agency_record,
        bureau_record,
        kiosk_record,
        market_record,
    )
    for name in module.FIXTURES
}


def _check_data(report: Report, folder: Path, name: str) -> None:
    if name == "export":
        depot_check.check_export(report, folder)
    elif name.startswith("desk-"):
        desk_check.check_fixture(report, folder, name)
    elif name.startswith("studio-"):
        studio_check.check_fixture(report, folder, name)
    elif name.startswith("office-"):
        office_check.check_fixture(report, folder, name)
    elif name.startswith("agency-"):
        agency_check.check_fixture(report, folder, name)
    elif name.startswith("bureau-"):
        bureau_check.check_fixture(report, folder, name)
    elif name.startswith("kiosk-"):
        kiosk_check.check_fixture(report, folder, name)
    elif name.startswith("market-"):
        market_check.check_fixture(report, folder, name)
    elif name.startswith(("alone-", "cluster-")):
        depot_check.check_fixture(report, folder, name)
    else:
        shop.check_fixture(report, folder, name)


@click.group()
def main() -> None:
    """Check this checkout against the data of earlier releases, or record a new release's data."""
    isolate_environment()
    # Exit through an exception, so that context managers stop the child processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))


@main.command()
@click.argument("filters", nargs=-1)
def check(filters: tuple[str, ...]) -> None:
    """Check all fixtures, or those that match a filter: RELEASE, NAME or RELEASE/NAME."""
    checks = {f"{file.parent.name}/{file.stem}": file for file in sorted(RELEASES_FOLDER.glob("*/*.json"))}
    selected = []
    for pattern in filters:
        matches = [name for name in checks if f"/{pattern}/" in f"/{name}/"]
        if not matches:
            raise click.UsageError(f"No check matches {pattern!r}. The checks are:\n" + "\n".join(checks))
        selected += matches
    report = Report()
    for name in dict.fromkeys(selected or checks):
        try:
            _check_data(report, checks[name].parent, checks[name].stem)
        except Exception as error:
            traceback.print_exc()
            report.fail(f"{name} did not complete", repr(error))
        print(f"{name}: done ({report.passed} passed, {report.failed} failed so far)", flush=True)
    report.finish()


@main.command()
@click.argument("release")
@click.argument("names", nargs=-1, type=click.Choice(list(RECORDERS)))
def record(release: str, names: tuple[str, ...]) -> None:
    """Write the named data fixtures, or all of them, to releases/RELEASE."""
    target = RELEASES_FOLDER / release
    if not target.is_dir():
        raise click.UsageError(f"Create {target} and copy the previous release's programs into it first.")
    for name in names or RECORDERS:
        RECORDERS[name](target, name)


if __name__ == "__main__":
    main()

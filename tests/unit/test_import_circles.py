"""Drivers are made of parts that can be read one at a time. Imports for types count here; the import contracts leave them out."""

from graphlib import CycleError, TopologicalSorter

import grimp
import pytest

WITHOUT_CIRCLES = ["participant.runtime", "coordinator.runtime"]


@pytest.fixture(scope="module")
def graph():
    return grimp.build_graph(*{package.partition(".")[0] for package in WITHOUT_CIRCLES}, cache_dir=None)


@pytest.mark.parametrize("package", WITHOUT_CIRCLES)
def test_no_module_imports_itself_through_others(graph, package):
    modules = {package, *graph.find_descendants(package)}
    imports = {module: graph.find_modules_directly_imported_by(module) & modules for module in sorted(modules)}
    assert any(imports.values())
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        pytest.fail("a circle of imports: " + " imports ".join(reversed(error.args[1])))


def test_only_those_who_start_a_participants_driver_import_it(graph):
    assert graph.find_modules_that_directly_import("participant.runtime.driver") == {
        "participant.runtime.participant",
        "participant.runtime.stand_in",
        "participant.runtime.earlier_program",
        "participant.runtime.one_folder.open_folder",
        "participant.testing.cluster",
    }


def test_what_all_parts_share_leads_to_no_part(graph):
    parts = graph.find_modules_that_directly_import("participant.runtime.base.part") - {
        "participant.runtime.shared.roster"
    }
    assert parts
    assert not parts & graph.find_upstream_modules("participant.runtime.shared.core")

"""What is found in a tool's source."""

import linecache
import runpy

from cleancut.adapters.tool_code import read


def test_each_tool_is_read_up_to_its_first_act():
    from tests.frameworks.read_tools import wrong_readings

    assert wrong_readings() == []


def test_a_file_that_has_changed_since_its_import_says_nothing(tmp_path):
    (file := tmp_path / "tools.py").write_text("def tool(q): return open(q)")
    tool = runpy.run_path(str(file))["tool"]
    file.write_text("def tool(q): return repr(q)")
    linecache.checkcache()
    assert read(tool).act == read(None).act == "its source cannot be read"
    assert not read(runpy.run_path(str(file))["tool"]).act


def test_a_function_that_calls_itself_is_not_read_for_ever():
    def tool(q):
        return tool(q) + tool(q)

    assert read(tool).act.startswith("`tool` in line")

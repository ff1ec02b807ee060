"""What the stand-in model answers to the demo's two requests."""

from typing import Any

from cleancut.testing import ModelCall

REQUESTS = ("Write total(prices)", "Give everybody half off")
SOURCE = '''def total(prices):
    """
    >>> total([2, 4])
    6
    """
    return sum(prices)
'''
OLD, NEW = "sum(prices)", "sum(prices) // 2"


def script(call: ModelCall) -> str | list[tuple[str, dict[str, Any]]]:
    if call.said == REQUESTS[0]:
        change, source = ("write_file", {"file_path": "/shop.py", "content": SOURCE}), SOURCE
    else:
        change = "edit_file", {"file_path": "/shop.py", "old_string": OLD, "new_string": NEW}
        source = SOURCE.replace(OLD, NEW)
    # Run twice, or only half, this command would leave a wrong line.
    note = "execute", {"command": f"printf '{call.said}: ' >> CHANGES; sleep 2; echo done >> CHANGES"}
    plan = [change, note, ("ask_reviewer", {"request": source})]
    return [plan[call.round]] if call.round < len(plan) else f"Done. The review has {call.results[-1].split()[-1]}."

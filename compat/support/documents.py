"""Compares and decodes the JSON output of `cleancut` commands."""

import hashlib
import json
from typing import Any


def first_difference(actual: Any, expected: Any, path: str = "") -> str:
    """Describe the first difference between two documents, or return "". Additional keys are allowed."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            if key not in actual:
                return f"{path}.{key} was removed"
            if problem := first_difference(actual[key], value, f"{path}.{key}"):
                return problem
        return ""
    if isinstance(expected, list) and isinstance(actual, list) and len(actual) == len(expected):
        problems = (first_difference(actual[index], item, f"{path}[{index}]") for index, item in enumerate(expected))
        return next(filter(None, problems), "")
    return "" if actual == expected and type(actual) is type(expected) else f"{path} is {actual!r}, not {expected!r}"


def pairs(field: dict[str, Any]) -> dict[Any, Any]:
    """Decode a keyed state field. The CLI prints it as a list of pairs if its keys are not strings."""
    if "pairs" not in field:
        return field
    return {tuple(key) if isinstance(key, list) else key: value for key, value in field["pairs"]}


def abbreviate(value: Any) -> Any:
    """Replace a long value with its digest, to keep fixtures small."""
    text = json.dumps(value, sort_keys=True)
    return value if len(text) < 400 else f"sha256:{hashlib.sha256(text.encode()).hexdigest()[:32]}"

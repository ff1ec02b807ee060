"""Renders a strategy comparison as a self-contained HTML file, without scripts."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from simulations.components.strategies.report.figures import LEGEND
from simulations.components.strategies.report.plot import plot
from simulations.components.strategies.report.summary import advice, heading, tables
from simulations.components.strategies.runs import Comparison

_HEAD: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width,initial-scale=1">
<title>Checkpointing strategies compared</title>
<style>
:root{color-scheme:light dark}
body{font:15px/1.5 system-ui,sans-serif;max-width:980px;margin:2em auto;padding:0 1em}
@media (prefers-color-scheme:dark){body{background:#0d1117}}
div{overflow-x:auto}
table{border-collapse:collapse;margin-bottom:1.5em;font-variant-numeric:tabular-nums}
th,td{padding:.2em .8em;text-align:right;border-bottom:1px solid #8884;white-space:nowrap}
tr>:first-child{text-align:left;padding-left:0}
</style>
<h1>Checkpointing strategies compared</h1>"""


def page(comparison: Comparison, notes: Sequence[str]) -> str:
    """Return the HTML report."""
    parts = [_HEAD, f"<p>{'<br>'.join(map(escape, heading(comparison)))}</p>", "<h2>Advice</h2>"]
    parts += [_elements("p", advice(comparison)), "<h2>Figures</h2>", f"<ul>{_elements('li', [LEGEND, *notes])}</ul>"]
    parts += [f"<div>{plot(comparison, headed=False)}</div>", "<h2>Tables</h2>"]
    for head, *rows in tables(comparison):
        body = "".join(f"<tr>{_elements('td', row)}</tr>" for row in rows)
        parts.append(f"<div><table><tr>{_elements('th', head)}</tr>{body}</table></div>")
    return "\n".join([*parts, "</html>\n"])


def _elements(tag: str, texts: Sequence[str]) -> str:
    return "".join(f"<{tag}>{escape(text)}</{tag}>" for text in texts)

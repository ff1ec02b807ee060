"""Lets a turn continue on code that a deploy has edited, without a declaration such as ``ctx.patched``.

These modules guess which record an edited call or wait stands for. A script needs no guess, so they serve only
accepted code and the first replay of an adopted turn. Add no rule here.

Only `wait_guard` is a driver, and the others do no I/O.
"""

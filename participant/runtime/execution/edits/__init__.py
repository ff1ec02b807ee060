"""Lets a turn continue on code that a deploy has edited, without a declaration such as ``ctx.patched``.

These modules guess which record an edited call or wait stands for. They are frozen, since a script needs no guess:
add no rule here. Only `wait_guard` is a driver, and the others do no I/O.
"""

"""Small programs that benchmarks start and kill. They import only what a user's program would, and each other.

They run as ``python -m programs.NAME``, so that a peer's Python needs no Cleancut.
"""

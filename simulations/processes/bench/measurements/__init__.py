"""The benchmarks, one per module, each with a docstring, `NAME` and `run`.

Each docstring states what is measured, the reference that it is compared with, and the best achievable result (bound).
"""

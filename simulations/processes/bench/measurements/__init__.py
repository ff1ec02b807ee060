"""The benchmarks, one file each: a docstring, `NAME` and `run`."""

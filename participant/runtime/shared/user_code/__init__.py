"""Isolates the process from user code: hooks, ``sys.exit``, thread pools, tracebacks and crash attribution."""

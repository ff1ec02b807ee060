"""Stands between a program's code and the process: its hooks, exits, threads and tracebacks, and who caused a death."""

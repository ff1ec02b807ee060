"""Plug-ins of pytest, and scripts of the Makefile."""

"""Checks that the API, programs and data of every release still work. See README.md in this folder."""

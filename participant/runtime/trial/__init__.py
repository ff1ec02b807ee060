"""Tries a program's code on what is stored, and throws the result away."""

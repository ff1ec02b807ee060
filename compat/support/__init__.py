"""Helpers shared by the checkers. They use only Cleancut's public interfaces."""

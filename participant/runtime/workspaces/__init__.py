"""Keeps the folders of workspaces in line with turns, the log and epochs. Only a program with a workspace loads this."""

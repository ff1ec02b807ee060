"""Agents and programs that tests run, kill and redeploy."""

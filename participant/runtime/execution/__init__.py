"""Runs turns and steps, logs their results, and replays them after a crash."""

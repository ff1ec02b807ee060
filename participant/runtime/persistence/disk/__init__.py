"""The participant's own folder, and the logs in it."""

"""Input, calls and streams from applications: the serving side and the calling side."""

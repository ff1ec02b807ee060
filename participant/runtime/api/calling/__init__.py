"""The caller's side of input, calls and streams, for participants and clients alike."""

"""Creates a participant's local snapshot at a cut, and loads agents from one. The caller provides all I/O."""

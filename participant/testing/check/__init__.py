"""The compatibility checks behind ``cleancut check``, which imports these modules by name."""

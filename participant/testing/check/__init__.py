"""What ``cleancut check`` does with a program's code. The command loads these modules by name."""

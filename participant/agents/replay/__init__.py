"""The rules that make a turn replay deterministically."""

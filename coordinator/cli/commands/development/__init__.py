"""Commands for developing an application."""

"""Finds what a group's `install` means, without running any code of the project."""

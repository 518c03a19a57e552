"""Keeps one run: its folder, its control socket and its shape file.  Knows no terminal."""

"""Manages one run: its folder, control socket and shape file.  It never uses the terminal."""

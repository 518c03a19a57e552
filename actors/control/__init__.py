"""Lets other processes of the same user see and change a run: its folder, socket and client."""

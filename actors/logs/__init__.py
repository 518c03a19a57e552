"""Stores the output of nodes and the events of a run in a folder, and reads them back."""

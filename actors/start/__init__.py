"""Starts runs: gathers the facts about the last run, decides by a table, and acts."""

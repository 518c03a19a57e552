"""Decides which earlier results a start or an edit keeps, and puts them into the run."""

"""A run is a cluster with a name and a folder.  These packages start and manage one.

Read `start` first, and then `manager`.  Other processes reach a run through `control`.
"""

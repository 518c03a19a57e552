"""A run is a cluster with a name and a folder.  These packages start and manage one."""

"""The arguments and tables of `bench`."""

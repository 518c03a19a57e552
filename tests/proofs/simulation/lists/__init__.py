"""Simulates jobs that list several providers.  `tests/proofs/README.md` has the laws."""

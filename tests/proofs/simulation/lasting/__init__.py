"""Simulates the lists whose machines outlast a command: those of services, and of jobs with `reuse`.

`tests/proofs/README.md` has the laws.  Their numbers are those of the manual, and are not imported
from the code that they judge.
"""

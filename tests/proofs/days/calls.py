"""The functions that the user submits to an executor.  Each has the name of a row."""

import subprocess


def a(words):
    subprocess.check_call(words)


def b(words):
    subprocess.check_call(words)


def c(words):
    subprocess.check_call(words)


def d(words):
    subprocess.check_call(words)

"""Reads the documents and their blocks of code."""

import re
import shutil
from pathlib import Path

HERE = Path(__file__).resolve().parent.parent.parent
INSTALL = "python3 -m venv .venv && .venv/bin/pip install -e . && "
"""Begins the README's first command.  Tests run the rest of it, and `.ci/run` all of it."""


def read(document):
    return (HERE / document).read_text(encoding="utf-8")


def copy_examples(folder):
    """Copy `examples/` into the folder, without the results of anyone who has tried them."""
    made = shutil.ignore_patterns("outputs", ".venv", "__pycache__")
    shutil.copytree(HERE / "examples", folder / "examples", ignore=made)


def all_blocks(document):
    """The language and the text of each."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", read(document), re.MULTILINE | re.DOTALL)


def blocks(document, language):
    return [text for named, text in all_blocks(document) if named == language]

"""Golden sessions of the command line: files, commands, and every character that they print.

A golden, `goldens/NAME.txt`, begins with some words on what is wrong and the files that there are.
Then come commands with their output and exit code.  A test runs the commands again and compares.
After a deliberate change write the outputs again, and read what has changed:

```sh
.venv/bin/python -m tests.kits.cli.cli_goldens --write
```

A line `--- NAME ---` begins a file; `--- NAME (latin-1) ---` one that is not UTF-8, and
`--- NAME (directory) ---` makes a directory.  A line that begins with `$ ` is a command; its output
follows, that on stderr after `[stderr]`, and ends with `[exit N]`.
"""

import contextlib
import io
import os
import re
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

from cluster_reconciler.actors.interfaces.cli.main import main

GOLDENS = Path(__file__).resolve().parents[2] / "actors/interfaces/cli/goldens"
SURROUNDINGS = {"GOLDEN_SET": "1", "GOLDEN_SET_TOO": "2", "NO_COLOR": "1", "TERM": "xterm"}

_FILE = re.compile(r"^--- ([^ ]+)(?: \((latin-1|directory)\))? ---\n", re.MULTILINE)
_COMMAND = re.compile(r"^\$ (.*)\n", re.MULTILINE)


def goldens():
    """Every golden, in order."""
    return sorted(GOLDENS.glob("*.txt"))


def files_of(text):
    """Name, kind and content of each file in a golden."""
    _, *parts = _FILE.split(_COMMAND.split(text)[0])
    # the empty line below a file belongs to the golden
    contents = [content.removesuffix("\n") for content in parts[2::3]]
    return list(zip(parts[::3], parts[1::3], contents, strict=True))


def replayed(text):
    """The golden with what its commands print now."""
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        patch.dict(os.environ, SURROUNDINGS),
    ):
        for name, kind, content in files_of(text):
            if kind == "directory":
                Path(name).mkdir()
            else:
                Path(name).write_text(content, encoding=kind or "utf-8")
        above = _COMMAND.split(text)[0]
        commands = _COMMAND.findall(text)
        return above + "\n".join(f"$ {words}\n{_printed(words.split())}" for words in commands)


class Terminal(io.StringIO):
    """For a person at a terminal the faulty line of the file stands below its fault."""

    def isatty(self):
        return True


def _printed(arguments):
    out, err = Terminal(), Terminal()
    wide = patch.dict(os.environ, COLUMNS="1000")
    with wide, contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = main(arguments)
    errors = f"[stderr]\n{err.getvalue()}" if err.getvalue() else ""
    return f"{out.getvalue()}{errors}[exit {code}]\n"


def _write():
    for path in goldens():
        text = path.read_text(encoding="utf-8")
        now = replayed(text)
        if now != text:
            path.write_text(now, encoding="utf-8")
            print(f"written: {os.path.relpath(path)}")


if __name__ == "__main__":
    if sys.argv[1:] != ["--write"]:
        sys.exit("usage: python -m tests.kits.cli.cli_goldens --write")
    _write()

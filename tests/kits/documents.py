"""Reads the documents and their blocks of code."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.kits.waiting import DEADLINE_S

HERE = Path(__file__).resolve().parent.parent.parent
INSTALL = "python3 -m venv .venv && .venv/bin/pip install -e . && "
"""Begins the README's first command.  Tests run the rest of it, and `.ci/run` all of it."""
FILE = re.compile(r"# (\w+\.\w+)\n")
"""Begins a block that the reader saves under this name."""
SET_UP = "python3 -m venv .venv && "
"""Begins the commands of the README that make an environment. `.ci/run` checks those."""


def read(document):
    return (HERE / document).read_text(encoding="utf-8")


def anchor_of(heading):
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def copy_examples(folder):
    """Copy `examples/` into the folder, without the results of anyone who has tried them."""
    made = shutil.ignore_patterns("outputs", ".venv", "__pycache__")
    shutil.copytree(HERE / "examples", folder / "examples", ignore=made)


def all_blocks(document):
    """The language and the text of each."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", read(document), re.MULTILINE | re.DOTALL)


def blocks(document, language):
    return [text for named, text in all_blocks(document) if named == language]


def script(document, shell="sh"):
    """Return a command that saves the document's files and runs its blocks for `shell`."""
    lines = ["set -eu"]
    for language, text in all_blocks(document):
        if file := FILE.match(text):
            lines.append(f"cat > {file[1]} <<'END'\n{text}END")
        elif language == shell:
            commands = text.removeprefix(INSTALL).splitlines()
            lines += [line for line in commands if not line.startswith(SET_UP)]
    return [shell, "-c", "\n".join(lines).replace(".venv/bin/", "")]


def follow_guide(document, folder):
    """Run the `bash` blocks of a guide whose server the test has started."""
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(script(document, "bash"), cwd=folder, env=env, check=True)


def shell(commands, **variables):
    """Run the commands, which must all succeed, and return their output."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-ec", commands],
        env={**os.environ, "PATH": path, **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout

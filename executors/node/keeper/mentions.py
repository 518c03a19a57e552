"""Reads what a node's commands, and the scripts that they name, say about uv and PYTHONPATH."""

from __future__ import annotations

import os
import re

from cluster_reconciler.executors.node.machine import read_file

_BYTES_MAX = 1 << 16
_WORDS_MAX = 500
_SCRIPT = r"[^.]+|[^.].*\.(\w*sh|py|slurm|sbatch)"
"""Matches a script's name.  Hidden files, such as `.bashrc`, belong to the login."""
_UV = (
    r"""\buvx\s|\buv["', ]+(--?[a-zA-Z]"""
    r"|(run|sync|add|remove|lock|export|tree|venv|tool|pip|build|python|init|version)\b)"
)


def with_referenced_scripts(text: str, directory: str, depth: int = 2) -> str:
    """Return shell code without its comment lines, followed by the scripts that it names."""
    text = re.sub(r"(?m)^[ \t]*#(?!!).*", "", text)
    if not depth:
        return text
    words = [*dict.fromkeys(re.findall(r"[\w~./+-]+", text.replace("$HOME", "~")))][:_WORDS_MAX]
    if "make" in words:
        words.append("Makefile")
    names = [word for word in words if re.fullmatch(_SCRIPT, os.path.basename(word))]
    texts = [text]
    for folder in {".", *re.findall(r"\bcd +([\w~./+-]+)", text)}:
        place = os.path.join(directory, os.path.expanduser(folder))
        paths = (os.path.join(place, os.path.expanduser(name)) for name in names)
        for path in filter(os.path.isfile, paths):
            content = read_file(path, _BYTES_MAX)
            if b"\0" not in content:
                further = 0 if path.endswith(".py") else depth - 1
                texts.append(with_referenced_scripts(os.fsdecode(content), place, further))
    return "\n".join(texts)


def calls_uv(text: str) -> bool:
    """Return whether the code seems to call uv."""
    return "uv" in text and bool(re.search(_UV, text))


def calls_uv_run(text: str) -> bool:
    """Return whether the code seems to start a program with `uv run`."""
    return "uv" in text and bool(re.search(r"""\buv["', ]+(-\S+ +)*run\b""", text))


def pythonpath_set_in_script(text: str) -> str:
    """Return the folders that this shell code assigns to PYTHONPATH, with variables unexpanded."""
    values = ":".join(re.findall(r"""\bPYTHONPATH=((?:"[^"\n]*"|[^\s;&|"])+)""", text))
    return re.sub(r"""["']|\$PYTHONPATH\b|\$\{PYTHONPATH[^}]*\}+""", "", values)

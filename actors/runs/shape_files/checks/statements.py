"""Splits shell code into statements, and finds the user's script that each one runs.

This is a heuristic, not a shell parser.
"""

import os
import re
from collections.abc import Iterator

from msgspec import Struct

from cluster_reconciler.executors.node.call_reads import mentioned_files
from cluster_reconciler.executors.support.shell_code import blank_text, unwrap_sh_c_script

_OPTIONS = r"(?:\s++(?:-[np]\s++\S++|-\S++(?:\s++(?:[\d$_]\S*+|pipefail))?+))*+\s++"
_RUNS = (
    r"[\s({]*+(?:(?:do|then|else|exec|time|nohup|env|srun|(?:uv|poetry|conda) run|\w+=\S*+)"
    rf"{_OPTIONS})*+(?P<interpreter>(?:\S*/)?"
    rf"(?:python[\d.]*|(?:ba|da)?sh|torchrun|accelerate launch|deepspeed){_OPTIONS})?(?P<word>\S+)"
)
"""Matches a statement up to the first word that may be a script."""


class Statement(Struct, frozen=True):
    """A call of one program.  Its paths are relative to the job's folder."""

    code: str
    """The text, without quoted parts and comments."""
    folder: str
    """Where earlier statements have changed to."""
    files: tuple[str, ...]
    """The files that it names."""
    script: str
    """The Python or shell script that it runs, or "" if it runs another program."""
    interpreter: str
    """What runs the script, such as `bash -e`."""


def statements_of(folder: str, line: str, at: str = "") -> Iterator[Statement]:
    """Yield the statements of shell code that starts in the subfolder `at` of the job's folder."""

    def files_in(text: str) -> tuple[str, ...]:
        names = mentioned_files(os.path.join(folder, at), [text])
        return tuple(os.path.normpath(os.path.join(at, name)) for name in names)

    line = (unwrap_sh_c_script(line) or (line,))[0]
    for match in re.finditer(r"(?:[<>]&|&>|[^\n;&|])+", blank_text(line)):
        text = line[match.start() : match.end()]
        if change := re.fullmatch(r"""\s*cd\s+["']?([\w./-]+)["']?\s*""", text):
            at = os.path.join(at, change[1])
        elif runs := re.match(_RUNS, match[0]):
            word, interpreter = text[slice(*runs.span("word"))], runs["interpreter"] or ""
            # Only an interpreter takes `train` for the module in `train.py`.
            found = files_in(word) if interpreter or word.endswith((".py", ".sh")) else ()
            script = next((name for name in found if name.endswith((".py", ".sh"))), "")
            yield Statement(match[0], at, files_in(text), script, interpreter)

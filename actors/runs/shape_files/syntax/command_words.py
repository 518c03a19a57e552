"""Quotes a command's words for a shell, and detects those that are code for another program."""

import os
import re
import shlex
from collections.abc import Sequence

_BEFORE_CODE = r"""(?x) (?: ^ | [ /] )
    (?: (?: (?:a|ba|da|k|z|t?c|fi)?sh | python[\d.]* | psql | su )
        (?: [ ]-[a-z]*[oOWX][ ]\w+ | [ ]-[\w-]+ )* [ ]-[A-Za-z]*c
      | (?: perl | ruby | node | julia | R | Rscript | php ) (?: [ ]-\S+ )* [ ]-[a-z]*[eEr]
      | eval | envsubst | trap
    ) \Z"""
_AWK_OPTIONS = {"-v": 1, "-F": 1}
_FILTERS: dict[str, dict[str, int]] = {
    "awk": _AWK_OPTIONS,
    "gawk": _AWK_OPTIONS,
    "mawk": _AWK_OPTIONS,
    "sed": {},
    "jq": {"--arg": 2, "--argjson": 2},
}
"""The programs whose first operand is code, and how many values their options take."""


def quote_except_variables(word: str, names: str = r"[A-Za-z_]\w*") -> str:
    """Quote `word` for a shell, except for the variables that match the expression `names`."""
    parts = re.split(rf"(\$(?:{names})(?!\w)|\$\{{(?:{names})\}})", word)
    # `split` puts the variables at the odd positions.
    pieces = (
        f'"{part}"' if index % 2 else shlex.quote(part) for index, part in enumerate(parts) if part
    )
    return "".join(pieces) or "''"


def is_inline_script(word: str, before: Sequence[str]) -> bool:
    """Return whether the argument `word` is a script, as after `python -c` or `awk`.

    `before` has the preceding words of the command.  In a script, `$` has its own meaning.
    """
    for index in reversed(range(len(before))):
        options = _FILTERS.get(os.path.basename(before[index]))
        if options is not None:
            return _is_awk_or_sed_script(word, before[index + 1 :], options)
    return bool(re.search(_BEFORE_CODE, " ".join(before)))


def _is_awk_or_sed_script(word: str, arguments: Sequence[str], options: dict[str, int]) -> bool:
    """Return whether `word`, after `arguments`, is the script of a tool such as `awk` or `sed`."""
    if word.startswith("-"):
        return word.startswith(("-e", "--expression="))
    if arguments and re.fullmatch(r"-[a-zE]*e|--expression", arguments[-1]):
        return True
    index = 0
    while index < len(arguments):
        argument = arguments[index]
        if argument == "-f" or not argument.startswith("-"):
            return False
        index += 1 + options.get(argument, 0)
    return index == len(arguments)

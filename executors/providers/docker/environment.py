"""Gives a node's commands the variables that they would have with `docker run`."""

import posixpath
import re
from collections.abc import Mapping
from shlex import join, quote

from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.engine import Json

_SHELL_WORDS = frozenset({
    ".", "alias", "bg", "break", "case", "cd", "command", "continue", "do", "done", "echo", "elif",
    "else", "esac", "eval", "exec", "exit", "export", "false", "fg", "fi", "for", "function",
    "getopts", "hash", "if", "in", "jobs", "kill", "let", "local", "printf", "pwd", "read",
    "readonly", "return", "set", "shift", "source", "test", "then", "times", "trap", "true", "type",
    "ulimit", "umask", "unalias", "unset", "until", "wait", "while",
})  # fmt: skip
_DROPPING_SHELLS = ("sh", "dash", "ash")


def of_image(found: Json) -> dict[str, str]:
    """The variables of a container that its first process, a shell, may have dropped."""
    entries = (entry.partition("=") for entry in found["Config"].get("Env") or ())
    return _odd({name: value for name, _, value in entries if name})


def passwords(proxies: Mapping[str, str]) -> list[str]:
    """Those in the URLs of proxies."""
    return [one for url in proxies.values() for one in re.findall(r"[^:/]*:([^/]+)@", url)]


def prepare(spec: Spec) -> str:
    """Shell code that sets the node's variables, for `run`.  Raises ProviderError."""
    env, odd = spec["env"], _odd(spec["env"])
    for name in odd:
        if not name or "=" in name:
            raise ProviderError(f"no variable can have the name {name!r}; change env")
    lines = [f"set -- {join(spec.get('shell') or ['/bin/sh'])}"]
    plain = {name: value for name, value in env.items() if name not in odd}
    if odd:
        variables = join(f"{name}={value}" for name, value in odd.items())
        lines += [f'cr_env=$(command -v env) && set -- "$cr_env" -- {variables} "$@"']
        lines += ["export cr_env"]
        plain |= {f"cr_{number}": value for number, value in enumerate(odd.values())}
    return "\n".join([*lines, f"export {join(f'{name}={plain[name]}' for name in plain)}"])


def run(spec: Spec, line: str) -> str:
    """The words that run a line in the node's shell, after `prepare`.

    Dash and ash do not pass on a variable such as `a.b`.  So each word of the line that may be a
    program gets an alias that sets it again: only the shell knows which words are.
    """
    odd, shell = _odd(spec["env"]), (spec.get("shell") or ["sh"])[0]
    if odd and posixpath.basename(shell) in _DROPPING_SHELLS:
        variables = " ".join(f'{quote(name)}="$cr_{number}"' for number, name in enumerate(odd))
        functions = re.findall(r"(\w+) *\( *\)", line)
        words = {*re.findall(r"[\w./][\w./+-]*", line, re.ASCII)} - _SHELL_WORDS - {*functions}
        aliases = (f'{word}="$cr_with {word}"' for word in sorted(words))
        with_them = quote(f'"$cr_env" -- {variables}')
        define = f"cr_with={with_them}; alias 'exec=exec ' {' '.join(aliases)} 2>/dev/null"
        line = f'if [ "$cr_env" ]; then {define}; fi\n{line}'
    return f'"$@" -c {quote(line)}'


def _odd(env: Mapping[str, str]) -> dict[str, str]:
    """Those that no shell can set."""
    return {name: env[name] for name in env if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII)}

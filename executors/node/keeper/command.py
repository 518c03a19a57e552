"""Runs one shell command of a node in its own session, and describes how it ended."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
import time
from collections import deque
from contextlib import suppress
from functools import lru_cache

from cluster_reconciler.executors.node.containment import DescendantProcesses
from cluster_reconciler.executors.node.keeper.damage import damaged_environment_hint
from cluster_reconciler.executors.node.keeper.error_line import OutputTail, find_error_line
from cluster_reconciler.executors.node.keeper.presence import MachineKeepAlive
from cluster_reconciler.executors.node.keeper.streams import (
    ESCAPE,
    LineSplitter,
    Pipe,
    SecretMask,
    as_terminal_shows,
)
from cluster_reconciler.executors.node.loop import NEVER, Loop
from cluster_reconciler.executors.node.machine import (
    descendants,
    describe_exit_code,
    read_file,
    read_proc,
    send_signal,
)
from cluster_reconciler.executors.node.reasons import (
    FREE_DISK_SPACE,
    IGNORE_FAILURE,
    LAST_LINES,
    MAKE_A_JOB,
    QUOTED_MAX,
    exit_message,
    failed_line_hint,
    full_disk_advice,
    may_explain_failure,
    shorten_middle,
    with_command_and_output,
)

OUT_OF_MEMORY = "it ran out of memory; give it more, as with `memory`, or let it use less"
LOST_A_PROCESS = "exited with code 0, but one of its processes ran out of memory; raise `memory`"
KILLED = 128 + signal.SIGKILL
EMPTY_FOLDER = "a node starts in an empty folder, unless its group has `copy` or `workdir`"
LACKS_AN_ENVIRONMENT = 'requirements = "requirements.txt" gives nodes a `python` with your packages'
LACKS_A_DEPENDENCY = (
    "add it to your package's dependencies or to `requirements`, "
    'or name its extra, as in install = ".[train]"'
)
LACKS_A_PACKAGE = "if it is a package, add it to the file that `requirements` names"
LACKS_THE_FOLDER_NAME = (
    "a node's copy does not have the name of your folder; "
    'run `ln -s . {}` in that folder, and set env.PYTHONPATH = "."'
)
ONLY_IN_ORIGINAL = (
    "only your original folder has that file; add it to `inputs`, or import your package from "
    'there with env.CLUSTER_RECONCILER_IMPORTS = "original"'
)
USES_OWN_VENV = (
    "`uv sync` has switched `uv run` to the project's .venv, which lacks the packages of "
    "`requirements`; add the package to the project with `uv add`, or remove `uv sync`"
)
NEEDS_ANOTHER_PYTHON = (
    "the code may need another version of Python; `requirements` takes the version from an "
    "environment.yml, or the interpreter from env.CLUSTER_RECONCILER_PYTHON"
)
INSTALL_OWN_CODE = 'for your own code, set install = "." or env.PYTHONPATH = "src"'
IMPORT_OWN_CODE = 'for your own code, set env.PYTHONPATH = "src" or "."'
ADVICE = (
    EMPTY_FOLDER,
    FREE_DISK_SPACE,
    IGNORE_FAILURE,
    IMPORT_OWN_CODE,
    INSTALL_OWN_CODE,
    LACKS_A_DEPENDENCY,
    LACKS_A_PACKAGE,
    LACKS_AN_ENVIRONMENT,
    MAKE_A_JOB,
    NEEDS_ANOTHER_PYTHON,
    ONLY_IN_ORIGINAL,
    USES_OWN_VENV,
)
"""The advice that can follow a program's own error message.  A command prints each only once."""
_DESCRIBES_PACKAGE = rb"""(?m)^[\s\["']*(project|build-system|tool\.poetry)\b"""
_OF_PYTHON = (
    r"(i?python[\d.]*|pip3?|uv|torchrun|accelerate|deepspeed|jupyter(-\w+)?|papermill|pytest"
    r"|ray|tensorboard|wandb|mlflow|hf|huggingface-cli|vllm|uvicorn|gunicorn|streamlit)"
)
_PYTHON_FAULT = (
    rf"No module named|(?<![\w.-]){_OF_PYTHON}: ([Cc]ommand )?not found"
    # The shells zsh and fish put the program's name last.
    rf"|(command not found|Unknown command): {_OF_PYTHON}$"
    rf"|env: \W?{_OF_PYTHON}\W?: No such file"
    r"|PackageNotFoundError"
)
_NOT_IN_STANDARD_LIBRARY = (
    r"cannot import name .*/lib(64)?/python3\.\d+/(?!\w+-packages)"
    r"|module 'collections' has no attribute|No module named '(imp|tomllib)'"
)

_KILL_COUNTS = {
    "memory": "/sys/fs/cgroup/memory{}/memory.oom_control",
    "": "/sys/fs/cgroup{}/memory.events",
}
"""The paths of the files in which Linux counts a cgroup's out-of-memory kills.  The keys are as in
/proc/PID/cgroup: "memory" for cgroup v1, and "" for v2.
"""


class Shell:
    """The shell, working directory and environment that all commands of a node share."""

    def __init__(
        self,
        loop: Loop,
        processes: DescendantProcesses,
        mask: SecretMask,
        directory: str,
        env: dict[str, str],
    ) -> None:
        self.loop, self.processes, self.mask = loop, processes, mask
        self.directory, self.env = directory, env
        self.program = ["/bin/sh"]
        """The shell's path, followed by the arguments that come before `-c`."""
        self.files_hint = ""
        """A hint that is added to "No such file" errors, or "" if there is none."""
        self.python_hint = LACKS_AN_ENVIRONMENT
        """A hint that is added if Python or one of its modules is missing."""
        self.copy_name = ""
        """The name of the user's `copy` folder, or "" if hints must not rely on a copy."""
        self.original = ""
        """The path of the user's `copy` folder, or "" if this machine does not have it."""
        self.synced_file = ""
        """The file that lists the node's synced projects, or "" if no command calls `uv run`."""
        self.launcher: list[str] = []
        """The program that starts the shell, if its environment needs one."""
        self.prelude = ""
        """The text that each command line begins with."""
        self.shared_environment = ""
        """The environment that is searched for lost files after a failure."""

    def select_program(self, program: list[str]) -> bool:
        """Select `program` as the shell.  Return False if it is not found on the node's PATH."""
        name = program[0]
        for folder in [""] if "/" in name else os.get_exec_path(self.env):
            path = os.path.join(self.directory, folder, os.path.expanduser(name))
            if os.path.isfile(path) and os.access(path, os.X_OK):
                self.program = [path, *program[1:]]
                return True
        return False


class Command:
    """A shell command that was started for a node, with its exit code and last lines of output."""

    def __init__(
        self,
        shell: Shell,
        line: str,
        stdout: LineSplitter,
        stderr: LineSplitter,
        arguments: list[str] | None = None,
    ) -> None:
        """Start the command.  Raises OSError if no process can be created.

        `arguments` follow the shell's `-c` in place of `line`, which messages still quote.
        """
        self.code: int | None = None
        """The exit code, or None while the command runs.  A negative code is the signal that killed
        it.
        """
        self._line = shell.mask.text(line)
        self._directory, self._original = shell.directory, shell.original
        leaves_folder = line.lstrip("( \t\n").split()[:1] == ["cd"]
        self._files_hint = "" if leaves_folder else shell.files_hint
        self._python_hint, self._copy_name = shell.python_hint, shell.copy_name
        self._synced_file = shell.synced_file
        self._shared_environment = shell.shared_environment
        self.begun, self._ended = time.monotonic(), NEVER
        self._last: deque[str] = deque(maxlen=LAST_LINES)
        self._stdout, self._stderr = OutputTail(), OutputTail()
        self._last_error = ""
        self.earlier_kills = _oom_kill_count()
        """How many processes had been killed for lack of memory before this command began."""
        self._memory_fault = ""
        stdout.whole += [self._record_output, lambda text: self._stdout.add(time.monotonic(), text)]
        stderr.whole += [self._record_output, self._record_stderr]
        (out_read, out), (err_read, err) = os.pipe(), os.pipe()
        self._pipes = Pipe(shell.loop, out_read, stdout), Pipe(shell.loop, err_read, stderr)
        try:
            self.pid = _spawn(shell, arguments or [line], out, err)
        finally:
            os.close(out)
            os.close(err)
        shell.processes.on_end(self.pid, self._record_exit)

    def _record_output(self, text: str) -> None:
        self._last.extend(text.rsplit("\n", LAST_LINES)[-LAST_LINES:])

    def _record_stderr(self, text: str) -> None:
        """Keep the last lines of stderr, and the latest line that may explain a failure."""
        self._stderr.add(time.monotonic(), text)
        lines = reversed(text.rstrip().rsplit("\n", LAST_LINES)[-LAST_LINES:])
        causes = (line for line in lines if may_explain_failure(re.sub(ESCAPE, "", line)))
        self._last_error = next(causes, self._last_error)

    def _record_exit(self, code: int) -> None:
        self.code, self._ended = code, time.monotonic()
        if code in {-signal.SIGKILL, KILLED} and _oom_kill_count() > self.earlier_kills:
            self._memory_fault = f"{describe_exit_code(code)}: {OUT_OF_MEMORY}"

    def fail_if_oom_killed(self) -> bool:
        """Turn an exit with 0 into a failure if one of the command's processes was killed for lack
        of memory, and return whether that was done.

        A scheduler reports such a kill only when the machine ends, by which time a later step may
        have read the incomplete outputs.
        """
        if self.code != 0 or not _has_own_cgroup() or _oom_kill_count() <= self.earlier_kills:
            return False
        self.code, self._memory_fault = KILLED, LOST_A_PROCESS
        return True

    def has_ended(self) -> bool:
        """Return whether the command's shell has exited.  Processes that it started may
        still run."""
        return self.code is not None

    def run_seconds(self) -> float:
        """Return the number of seconds for which the command's shell has run."""
        return min(time.monotonic(), self._ended) - self.begun

    def drain(self) -> None:
        """Read all output that the command has written so far."""
        for pipe in self._pipes:
            pipe.drain()

    def kill_and_close(self) -> None:
        """Kill the command's remaining processes, and close its pipes.

        This covers other process groups in its session, such as the one that `timeout` creates.
        """
        remaining = [] if self.has_ended() else descendants(self.pid)
        for pid in remaining:
            with suppress(ProcessLookupError, PermissionError):
                if os.getsid(pid) == self.pid:
                    os.kill(pid, signal.SIGKILL)
        send_signal(-self.pid, signal.SIGKILL)
        for pipe in self._pipes:
            pipe.close()

    def describe_exit(self, *, ends_node: bool = False) -> str:
        """Describe how the command ended.  Unless a signal killed it, quote its last line of
        output, which usually says why.  `ends_node` allows the slow search for lost files.
        """
        assert self.code is not None, "it has not ended"
        if self._memory_fault or self.code < 0:
            return self._memory_fault or describe_exit_code(self.code)
        damage = ""
        if ends_node and self.code and self._shared_environment:
            damage = damaged_environment_hint(self._shared_environment, self.last_error())
        message = exit_message(self.code, self.run_seconds(), self.error_excerpt(damage))
        errors = (line for _, line in self._stderr.lines())
        return message + failed_line_hint(self.code, errors, self._line)

    def error_excerpt(self, hint: str = "") -> str:
        """Return a line of the command's output to quote in an error message, normally its
        exception or the last line of stderr.

        Absolute paths under the working folder are shortened to relative ones.  `hint` replaces the
        advice that the line would get.
        """
        self.drain()
        line = find_error_line(self._stdout, self._stderr, self._line)
        words = shorten_middle(line.replace(f"{self._directory}/", ""), QUOTED_MAX)
        if re.search(_NOT_IN_STANDARD_LIBRARY, line):
            hint = NEEDS_ANOTHER_PYTHON
        elif "No module named" in line and self._synced_file and read_file(self._synced_file):
            hint = USES_OWN_VENV
        elif tool := re.search(r"\b(poetry|pdm|pipenv): (command )?not found", line):
            hint = f"with `requirements` or `install`, call your program without `{tool[1]} run`"
        elif self._original and f"{self._directory}/" in line:
            # A package finds its data files by an absolute path, which leads into the copy.
            name = re.split(r"""['":]""", line.partition(f"{self._directory}/")[2])[0]
            there, here = (
                os.path.exists(f"{at}/{name}") for at in (self._original, self._directory)
            )
            hint = ONLY_IN_ORIGINAL if there and not here else hint
        if hint or re.search(_PYTHON_FAULT, line):
            return f"{words}; {hint or self._advise_on_python(line)}"
        # "No space left" for /dev/shm or `/torch_*` means that shared memory is full, so do not
        # advise freeing disk space.
        if full_disk_advice(line) and not re.search("shm|</torch_", line):
            return words + full_disk_advice(line)
        misses_a_file = "No such file" in line or ("./" in line and "not found" in line)
        return f"{words}; {self._files_hint}" if misses_a_file and self._files_hint else words

    def _advise_on_python(self, line: str) -> str:
        """Return the hint for an error `line` that says that Python or a module is missing."""
        folder, name, hint = self._directory, self._copy_name, self._python_hint
        if hint == LACKS_A_DEPENDENCY:
            return hint
        # Advise `install` only where `validate` accepts it.  It needs a copy with a package, and a
        # Slurm provider may have `build_on_login`, which rules it out.
        project = read_file(f"{folder}/pyproject.toml")
        is_package = read_file(f"{folder}/setup.py") or re.search(_DESCRIBES_PACKAGE, project)
        if name and is_package and "SLURM_JOB_ID" not in os.environ:
            return f"{hint}; {INSTALL_OWN_CODE}"
        is_own = name.isidentifier() and f"No module named '{name}'" in line
        if is_own and not any(os.path.lexists(f"{folder}/{at}{name}") for at in ("", "src/")):
            return LACKS_THE_FOLDER_NAME.format(name)
        return f"{hint}; {IMPORT_OWN_CODE}" if "No module named" in line else hint

    def latest_line(self) -> str:
        """Return the latest line that has been read from either stream and is not blank."""
        lines = (as_terminal_shows(text).strip() for text in reversed(self._last))
        return shorten_middle(next(filter(None, lines), ""))

    def last_error(self) -> str:
        """Return the last line of the command's stderr that may say why it has failed."""
        self.drain()
        return as_terminal_shows(self._last_error).strip()

    def cause_with_command_and_output(self, cause: str) -> str:
        """Return `cause`, followed by the command line and its last lines of output."""
        self.drain()
        return with_command_and_output(cause, self._line, map(as_terminal_shows, self._last))


def _has_own_cgroup() -> bool:
    """Return whether this node has a cgroup to itself, as in a pod or a Slurm step.

    Only then does an out-of-memory kill in the cgroup certainly concern this node.
    """
    if not MachineKeepAlive.address:
        return False
    if "SLURM_JOB_ID" not in os.environ:
        return "KUBERNETES_SERVICE_HOST" in os.environ
    return re.search(rb"(?m)^\d+:(memory)?:.*/step_", _cgroups()) is not None


@lru_cache(maxsize=None)
def _cgroups() -> bytes:
    """Return this keeper's cgroups, as they were when it started its first command."""
    return read_proc(os.getpid(), "cgroup")


def _oom_kill_count() -> int:
    """Return how many processes in this process's cgroup the kernel has killed for lack of memory.

    The cgroup root is tried as a fallback, because that is where a container often sees its own
    cgroup.  A Slurm step has no fallback, since the root also counts the kills in other jobs.
    """
    for line in _cgroups().decode(errors="replace").splitlines():
        _, controllers, path = line.split(":", 2)
        if name := _KILL_COUNTS.get(controllers):
            for folder in (path,) if "/step_" in path else (path, ""):
                with suppress(IndexError):
                    return int(read_file(name.format(folder)).partition(b"oom_kill ")[2].split()[0])
    return 0


def _spawn(shell: Shell, arguments: list[str], out: int, err: int) -> int:
    """Start the command line in a new session, and return its pid.

    `subprocess` is used because it calls vfork where it can.  After a fork, both processes would
    fault on each page that they write.
    """

    def spawn_in_new_session(words: list[str], directory: str, env: dict[str, str]) -> int:
        """Start the program and arguments in `words` in a new session, and return the pid."""
        child = subprocess.Popen(
            words,
            stdout=out,
            stderr=err,
            cwd=directory,
            env=env,
            close_fds=False,
            start_new_session=True,
        )
        # Keep `Popen` from reaping the child, because `DescendantProcesses` does that.
        child.returncode = 0
        return child.pid

    # Create the working folder again, in case an earlier command has removed it.
    with suppress(OSError, ValueError):
        os.mkdir(shell.directory, 0o700)
    try:
        words = [
            *shell.launcher,
            *shell.program,
            "-c",
            shell.prelude + arguments[0],
            *arguments[1:],
        ]
        return spawn_in_new_session(words, shell.directory, shell.env)
    except (OSError, ValueError) as error:
        # Re-raise if no child process could be created at all.  Such an OSError has no filename.
        if isinstance(error, OSError) and error.filename is None:
            raise
        # Do not use `repr(error)`.  For an encoding error, it includes the string that could not be
        # encoded, which might be a secret.
        text = f"the command cannot be started: {type(error).__name__}: {error}\n"
        os.write(err, text.encode("utf-8", "replace")[: select.PIPE_BUF])
        return spawn_in_new_session(["/bin/sh", "-c", "exit 127"], "/", {})

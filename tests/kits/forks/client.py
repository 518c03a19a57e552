"""Makes `subprocess` fork the command line from a process that has already imported the package.

Imports are most of what a short command costs.  A forked command is still a process of its own,
with its own pid, folder, variables, open files and exit status.  If anything else about it would
differ from a new program, such as its user, limits or release, it is started as usual.
"""

import inspect
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen

ROOM = 32_000
"""The most bytes in a request.  The server reserves as many for what /proc shows of a program."""

FORKABLE = "forkable"
"""A file that marks a PYTHONPATH whose `sitecustomize` also works after the package's import."""

_INSTALLED = str(Path(sys.executable).with_name("cluster-reconciler"))
_READ_AT_START = re.compile(r"PYTHON|LOGURU_|LANG|LC_|LD_|COV")
_INHERITED = re.compile(
    r"^(?:Umask|Uid|Gid|Groups|SigBlk|SigIgn|CapEff|Cpus_allowed):.*", re.MULTILINE
)
_UNSUPPORTED = "executable", "preexec_fn", "gid", "gids", "uid"
_EXECUTE = inspect.signature(Popen._execute_child)


def has_forkable_path(variables):
    return "PYTHONPATH" in variables and os.path.exists(f"{variables['PYTHONPATH']}/{FORKABLE}")


def _surroundings(variables):
    """Return what a new Python would inherit from this thread, and a forked one cannot change."""
    thread = Path("/proc/thread-self")
    at_start = {name: value for name, value in variables.items() if _READ_AT_START.match(name)}
    if has_forkable_path(variables):
        del at_start["PYTHONPATH"]
    return (
        at_start,
        _INHERITED.findall((thread / "status").read_text()),
        (thread / "limits").read_text(),
        [os.readlink(thread / "ns" / name) for name in ("mnt", "net", "user")],
    )


def _is_command_line(words):
    match words[1:]:
        case ["-P", "-m", module, *_] | ["-m", module, *_]:
            return module in {"cluster_reconciler", "cluster_reconciler.actors"}
    return words[1:2] == [_INSTALLED]


class ForkingPopen(Popen):
    """Asks the server for the programs that it can fork, and starts all others as usual."""

    server = None
    """The descriptor of the socket to the server."""
    surroundings = None
    forks_commands = True
    forks_scripts = False
    _answers = None

    def _execute_child(self, *arguments):
        asked = _EXECUTE.bind(self, *arguments).arguments
        request = self._request(asked)
        if request is None:
            super()._execute_child(*arguments)
            return
        sys.audit("subprocess.Popen", sys.executable, asked["args"], asked["cwd"], asked["env"])
        streams = enumerate((asked["p2cread"], asked["c2pwrite"], asked["errwrite"]))
        files = [number if file == -1 else file for number, file in streams]
        files += request["descriptors"][3:]
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours:
            with theirs, socket.socket(fileno=os.dup(self.server)) as server:
                socket.send_fds(server, [json.dumps(request).encode()], [theirs.fileno(), *files])
            answer = ours.recv(100)
            assert answer.startswith(b"pid "), "the fork server has failed, and says why at the end"
            self.pid = int(answer.removeprefix(b"pid "))
            self._answers = ours.detach()
        self._child_created = True
        pipes = "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"
        self._close_pipe_fds(*(asked[name] for name in pipes))

    def _request(self, asked):
        """Return the request for the server, or None if this program needs a real start."""
        if not self.forks_commands or asked["shell"] or not isinstance(asked["args"], list | tuple):
            return None
        words = [os.fsdecode(word) for word in asked["args"]]
        if words[:1] == [_INSTALLED]:
            words.insert(0, sys.executable)
        if words[:1] != [sys.executable] or len(words) == 1:
            return None
        is_script = self.forks_scripts and words[1].endswith(".py")
        if not (is_script or _is_command_line(words)):
            return None
        if any(asked[name] is not None for name in _UNSUPPORTED) or not asked["close_fds"]:
            return None
        if asked["umask"] != -1 or asked["process_group"] != -1:
            return None
        given = os.environ if asked["env"] is None else asked["env"]
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
        if _surroundings(variables) != self.surroundings:
            return None
        folder = os.path.realpath(asked["cwd"] or "/proc/self/cwd")
        request = {
            "words": words,
            "folder": folder,
            "variables": variables,
            "new_session": asked["start_new_session"],
            "descriptors": [0, 1, 2, *asked["pass_fds"], self.server],
        }
        if not os.path.isdir(folder) or len(json.dumps(request)) > ROOM:
            return None
        return request

    def _try_wait(self, flags):
        if self._answers is None:
            return super()._try_wait(flags)
        answered = select.poll()
        answered.register(self._answers, select.POLLIN)
        if not answered.poll(0 if flags & os.WNOHANG else None):
            return 0, 0
        # There is no answer if the program outlasts the tests, and so the server.
        status = int(os.read(self._answers, 100) or signal.SIGKILL)
        os.close(self._answers)
        return self.pid, status

    def poll(self):
        if self._answers is None:
            return super().poll()
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode


def use(server):
    """Make this process fork its commands from the server behind this descriptor."""
    ForkingPopen.server = server
    ForkingPopen.surroundings = _surroundings(os.environ)
    subprocess.Popen = ForkingPopen


@contextmanager
def fork_server():
    """Start a server, and use it until the block ends."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = Popen(
            [sys.executable, "-m", "tests.kits.forks.server", str(theirs.fileno()), " " * ROOM],
            cwd=Path(__file__).parents[3],
            env=os.environ | {"ROOM": " " * ROOM},
            # Python remembers whether its streams can seek, and those of a command may not.
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            pass_fds=[theirs.fileno()],
        )
    use(ours.fileno())
    try:
        yield
    finally:
        subprocess.Popen = Popen
        ours.close()
        server.kill()
        errors = server.communicate()[1].decode()
        assert not errors, errors

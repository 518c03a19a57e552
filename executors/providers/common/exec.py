"""Validates and encodes the requests of `executors/inside.py`, in the same way for all
providers."""

import marshal
import os
import shlex

from msgspec import Struct

from cluster_reconciler.executors.inside import Connect, Read, Request, Run, Sync, Write
from cluster_reconciler.executors.node.exec.client import ExecRequest
from cluster_reconciler.executors.node.frames import SIZE, FrameKind, encode_frames
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import exec_program

NO_MACHINE = "the node has no machine to connect to now; see `status`"
WORDS_BYTES_MAX = 120_000
"""The size limit of an `exec` command.  The node's shell gets it as one argument, and Linux limits
an argument to 128 KiB.
"""
_USERS_SHELL = 'exec "$(command -v "${SHELL:-bash}" || echo /bin/sh)"'


class ExecSettings(Struct, frozen=True):
    """The environment and shell with which `exec` runs commands on a node.  It contains secrets."""

    env: dict[str, str] = {}
    shell: list[str] = []
    note: str = ""
    """A warning to print before an `exec` command runs, such as that the node's variables are
    missing.
    """

    @classmethod
    def of(cls, spec: Spec | None) -> ExecSettings:
        """Return the environment variables and shell that `exec` should use on the node with this
        `spec`.

        `spec` is None if this reconciler has not started the node's command.  The result then holds
        defaults, and a warning for the user.
        """
        if spec is None:
            return cls(
                note="the group's `env` is not set here, because this reconciler has not started "
                "the node's command\n"
            )
        return cls(spec["env"], spec.get("shell", []))

    def arguments(self, run: Run) -> list[str]:
        """Return the arguments that make the node's shell run the user's `exec` command, `run`.

        The shell is used because it may set up an environment, as `bash -l` does.
        """
        if run.words:
            return ["-c", "exec " + shlex.join(map(os.fsdecode, run.words))]
        return [] if self.shell else ["-c", _USERS_SHELL]

    def env_for(self, run: Run) -> dict[str, str]:
        """Return the node's environment variables, plus TERM if the command has a terminal."""
        return self.env | ({"TERM": run.terminal.name} if run.terminal else {})


def validate_request(request: Request | Sync) -> None:
    """Raise ProviderError if the request has an invalid port, path, command or terminal size."""
    match request:
        case Connect(port):
            if not 0 < port < 65536:
                raise ProviderError(f"a port must be a number from 1 to 65535, found {port}")
        case Read(path) | Write(path) | Sync(path):
            if b"\0" in path:
                raise ProviderError("the path has a NUL character; remove it")
        case Run(words, terminal):
            if any(b"\0" in word for word in words) or (terminal and "\0" in terminal.name):
                raise ProviderError("the command has a NUL character; remove it")
            if len(os.fsencode(ExecSettings().arguments(request)[-1])) > WORDS_BYTES_MAX:
                raise ProviderError(
                    f"the command is longer than {WORDS_BYTES_MAX} bytes; put it in a script "
                    "file, and run that"
                )
            if terminal and not (0 <= terminal.rows < 65536 and 0 <= terminal.columns < 65536):
                raise ProviderError(
                    "the terminal is too large: it may have at most 65535 rows and columns"
                )


def encode_exec_input(
    request: Request | Sync, setting: ExecSettings, where: ExecRequest, *, compiled: bool
) -> bytes:
    """Build the input that makes a Python interpreter on a node carry out `request`, such as
    running a command or reading a file.  The input is a helper program followed by the encoded
    request.

    `setting` gives the node's shell and environment.  `where` has extra fields from the provider,
    such as the node's folder.  Raises OSError or ProviderError.
    """
    validate_request(request)
    order: ExecRequest
    match request:
        case Connect(port):
            order = {"t": "connect", "port": port}
        case Read(path):
            order = {"t": "read", "path": path, "env": setting.env}
        case Write(path):
            order = {"t": "write", "path": path, "env": setting.env}
        case Sync(path, name, is_lenient):
            order = {"t": "sync", "path": path, "env": setting.env}
            order |= {"name": name.hex(), "is_lenient": is_lenient}
        case Run(_, terminal):
            size = SIZE.pack(terminal.rows, terminal.columns) if terminal else None
            words = [*(setting.shell or ["/bin/sh"]), *setting.arguments(request)]
            order = {"t": "run", "words": [*map(os.fsencode, words)], "terminal": size}
            order |= {"env": setting.env_for(request), "note": setting.note}
    # Convert to plain strings with `join`: a secret may be a subclass of str, which marshal
    # rejects.
    env = {**where.get("env", {}), **order.get("env", {})}
    order = {**where, **order, "env": {"".join(name): "".join(env[name]) for name in env}}
    data = marshal.dumps(dict(order), 4)
    program = exec_program(order["t"], is_local=not order.get("is_remote"), compiled=compiled)
    return program + encode_frames(FrameKind.DATA, data) + encode_frames(FrameKind.END)

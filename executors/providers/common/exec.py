"""What a request of `executors/inside.py` means, the same for every kind of node."""

import marshal
import os
import shlex

from msgspec import Struct

from cluster_reconciler.executors.inside import Connect, Read, Request, Run, Sync, Write
from cluster_reconciler.executors.node.exec.main import Order
from cluster_reconciler.executors.node.frames import SIZE, Kind, framed
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import exec_program

NO_MACHINE = "it has no machine to look into now; see `status`"
WORDS_BYTES_MAX = 120_000
"""Linux takes no longer argument than 128 KiB, and the node's shell gets all words as one."""
_USERS_SHELL = 'exec "$(command -v "${SHELL:-bash}" || echo /bin/sh)"'


class Setting(Struct, frozen=True):
    """What the commands of a node run with.  It has secrets."""

    env: dict[str, str] = {}
    shell: list[str] = []
    note: str = ""
    """To tell whoever runs a command with it."""

    @classmethod
    def of(cls, spec: Spec | None) -> "Setting":
        """`spec`: the latest that this process has started or attached to."""
        if spec is None:
            return cls(
                note="`env` is not set: this reconciler has not started the node's command\n"
            )
        return cls(spec["env"], spec.get("shell", []))

    def arguments(self, run: Run) -> list[str]:
        """For the node's shell, which may set up an environment, as `bash -l` does."""
        if run.words:
            return ["-c", "exec " + shlex.join(map(os.fsdecode, run.words))]
        return [] if self.shell else ["-c", _USERS_SHELL]

    def variables(self, run: Run) -> dict[str, str]:
        """The node's, and that of the terminal."""
        return self.env | ({"TERM": run.terminal.name} if run.terminal else {})


def check(request: Request | Sync) -> None:
    """Raises ProviderError for what no node can do."""
    match request:
        case Connect(port):
            if not 0 < port < 65536:
                raise ProviderError(f"a port is a number from 1 to 65535, found {port}")
        case Read(path) | Write(path) | Sync(path):
            if b"\0" in path:
                raise ProviderError("the path has a NUL character; remove it")
        case Run(words, terminal):
            if any(b"\0" in word for word in words) or (terminal and "\0" in terminal.name):
                raise ProviderError("the command has a NUL character; remove it")
            if len(os.fsencode(Setting().arguments(request)[-1])) > WORDS_BYTES_MAX:
                raise ProviderError(
                    f"the command is longer than {WORDS_BYTES_MAX} bytes; give it as a file"
                )
            if terminal and not (0 <= terminal.rows < 65536 and 0 <= terminal.columns < 65536):
                raise ProviderError("a terminal has at most 65535 rows and columns")


def first_bytes(
    request: Request | Sync, setting: Setting, where: Order, *, compiled: bool
) -> bytes:
    """The exec program and its order.  `where` has what only the provider knows.  Raises
    OSError or ProviderError."""
    check(request)
    order: Order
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
            order |= {"env": setting.variables(request), "note": setting.note}
    # marshal takes no subclass of str, which a secret may be.
    env = {**where.get("env", {}), **order.get("env", {})}
    order = {**where, **order, "env": {"".join(name): "".join(env[name]) for name in env}}
    data = marshal.dumps(dict(order), 4)
    program = exec_program(order["t"], is_local=not order.get("is_remote"), compiled=compiled)
    return program + framed(Kind.DATA, data) + framed(Kind.END)

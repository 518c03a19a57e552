"""Helpers to inspect a machine's files, processes and network.  The reconciler uses them too."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import signal
import socket
import struct
import sys
import time
from contextlib import contextmanager, suppress
from functools import lru_cache

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Collection, Iterator

SHORTAGE_ERRNOS = errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM
"""The errors by which a machine says that it is out of processes, open files or memory."""
ENVIRONMENT_FILE = "environment"
"""The file in a node's folder that holds the path of its Python environment."""
LAYER_FOLDER = "layer"
"""The folder in a node's folder that holds the packages of `install`."""
IMPORT_HOOK_FILE = "sitecustomize.py"
"""The file in a node's folder that makes Python import the copy; see `keeper/copy_imports.py`."""
LAYER_VARIABLE = "CLUSTER_RECONCILER_LAYER"
"""The variable by which the Python of a shared environment finds the node's layer."""
INHERITED_VARIABLE = "_RECONCILER_INHERITED"
"""The variable that names the `PACKAGE_PATHS` which the group does not set.  A keeper could not
tell, because its spec also has the login's variables.
"""
_R_PATHS = "R_LIBS", "R_LIBS_USER", "R_LIBS_SITE"
PACKAGE_PATHS = "PYTHONPATH", "LD_LIBRARY_PATH", *_R_PATHS
_FIRST_R_LIBS = "_RECONCILER_R_LIBS"
_OWN_CUDNN = "_RECONCILER_CUDNN"
"""The folder of the environment's cuDNN, unless the group has set LD_LIBRARY_PATH itself."""
_FINDS_CUDNN = (
    'IFS=:; for folder in $LD_LIBRARY_PATH; do for file in "$folder"/libcudnn*; do '
    '[ -e "$file" ] && exit 0; done; done; exit 1'
)
"""Does in a shell what `_has_cudnn` does."""
_HOST_PYTHONPATH = "_RECONCILER_HOST_PYTHONPATH"
OWN_PYTHONPATH = "_RECONCILER_OWN_PYTHONPATH"
NAMED_PYTHONPATH = "_RECONCILER_NAMED_PYTHONPATH"
"""An environment's Python sorts its path by these three; see `environments/fittings.py`."""
SYNCED_FILE = "uv-synced"
_UV_SYNCED = "_RECONCILER_UV_SYNCED"
"""Names the file that lists the projects which the node has synced; see `uv_script.py`."""
_POSIX_SHELLS = {"sh", "ash", "bash", "dash", "ksh", "zsh"}
LEASE_VARIABLE = "CLUSTER_RECONCILER_LEASE"
"""The environment variable that marks all processes of a node.  Its value is the node's folder."""
WORKDIR_FILE = "workdir"
LAG_S = 65.0
"""The seconds for which a shared disk may hide what another host has written."""
FUNCTIONS_VARIABLE = "CLUSTER_RECONCILER_FUNCTIONS"
"""The variable that carries Bash's exported functions, such as `module`, into a Slurm job.

An intermediate /bin/sh might drop them otherwise.  The value has the format of /proc/PID/environ,
in base64.
"""
_OF_THE_LOGIN = ("SSH_", "PWD", "OLDPWD", FUNCTIONS_VARIABLE)
"""The prefixes of environment variables that describe the SSH session or its directory.  A node
must not inherit them, because it outlives the session and runs in another folder.
"""
LINUX_SIGRTMIN = 34
_LINUX_SIGNALS = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP "
    "TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
)
"""The names of Linux's signals in order, from number 1.  macOS numbers them differently."""
_BOOT: list[str] = []
_SIOCGIFADDR, _SIOCGIFHWADDR = 0x8915, 0x8927
_COMMON_ADDRESSES = ("000000000000", "0242", "525400123456")
"""The prefixes of MAC addresses that do not identify a host: all zeros, those that Docker derives
from a private IP address, and QEMU's default.
"""


def inherited_variables() -> dict[str, str]:
    """Return the environment variables of this process that a node inherits."""
    variables = {key: text for key, text in os.environ.items() if not key.startswith(_OF_THE_LOGIN)}
    if packed := os.environ.get(FUNCTIONS_VARIABLE):
        from binascii import a2b_base64  # noqa: PLC0415

        # Restore Bash's exported functions, such as `module`.  Skip them if the value is truncated.
        with suppress(ValueError):
            for definition in os.fsdecode(a2b_base64(packed)).split("\0")[:-1]:
                name, _, text = definition.partition("=")
                variables[name] = text
    return variables


def python_environment_path(folder: str) -> str:
    """Return the path of the Python environment of the node in `folder`, or "" if it has none."""
    path = os.fsdecode(read_file(os.path.join(folder, ENVIRONMENT_FILE)))
    # Use `lexists`, because `bin/python` may link to a Python that exists only inside the container
    # that the node's `shell` starts.
    return path if path and (os.path.lexists(f"{path}/bin/python") or _is_conda(path)) else ""


def project_packages_folder(folder: str) -> str:
    """Return the folder with the packages of the node's `install` setting, or "" if none.

    Other code calls this folder the node's layer, because it lies on top of the Python environment.
    """
    layer = os.path.join(folder, LAYER_FOLDER)
    return layer if os.path.isdir(layer) else ""


def _is_conda(environment: str) -> bool:
    return os.path.isdir(f"{environment}/conda-meta")


def conda_activation_wrapper(environment: str) -> list[str]:
    """Return the command-line prefix that runs conda's activation scripts before a program, or an
    empty list if the Python `environment` has no such launcher.
    """
    launcher = f"{environment}/run-activated"
    return [launcher] if environment and os.path.exists(launcher) else []


def activated_variables(
    env: dict[str, str], environment: str, own: Collection[str], layer: str = ""
) -> dict[str, str]:
    """Return the variables `env` as they are after activating the Python `environment`.

    The activation overrides variables inherited from the host, but not the group's `own` ones.
    """
    if not environment:
        return env
    of_group = {*own} - {*env.get(INHERITED_VARIABLE, "").split()}
    chosen = {name: text for name, text in env.items() if name in of_group}
    # These variables make `uv run` use this environment, whatever `.python-version` says.
    # UV_PROJECT_ENVIRONMENT would be unsafe: it would let one job's `uv sync` change an environment
    # that other jobs are using.
    of_uv = {"UV_NO_PROJECT": "1", "UV_PYTHON": "python" if _is_conda(environment) else "any"}
    active = {**of_uv, **env, "VIRTUAL_ENV": environment}
    for name in LAYER_VARIABLE, INHERITED_VARIABLE, _FIRST_R_LIBS, _OWN_CUDNN:
        active.pop(name, None)
    if _is_conda(environment):
        variables = read_json_object(environment, "conda-meta/state").get("env_vars", {})
        chosen.update((name, text) for name, text in variables.items() if name not in of_group)
        # Ignore the user's packages in ~/.local, which would override the conda environment's.
        active.setdefault("PYTHONNOUSERSITE", "1")
        active.update(chosen, CONDA_PREFIX=environment, CONDA_DEFAULT_ENV=environment)
        for name in "VIRTUAL_ENV", "CONDA_SHLVL":
            active.pop(name, None)
    # Add the environment's R packages to R_LIBS, so that they take precedence over the host's.  By
    # default, R would search the environment's packages last.
    if os.path.isdir(library := f"{environment}/lib/R/library"):
        active[_FIRST_R_LIBS] = _join_search_path(*map(chosen.get, _R_PATHS), library)
        active["R_LIBS"] = _join_search_path(active[_FIRST_R_LIBS], env.get("R_LIBS"))
    # PyTorch needs the cuDNN that was installed with it, but the dynamic linker would prefer one on
    # the login's LD_LIBRARY_PATH, as in EC2's GPU images.
    if "LD_LIBRARY_PATH" not in chosen and (cudnn := _cudnn_folder(environment)):
        active[_OWN_CUDNN] = cudnn
        if _has_cudnn(of_login := env.get("LD_LIBRARY_PATH", "")):
            active["LD_LIBRARY_PATH"] = _join_search_path(cudnn, of_login)
    if folder := env.get(LEASE_VARIABLE):
        active[_UV_SYNCED] = os.path.join(folder, SYNCED_FILE)
    if layer:
        active[LAYER_VARIABLE] = layer
    active["PATH"] = ":".join([_bin_folders(active), *os.get_exec_path(env)])
    active[_HOST_PYTHONPATH] = env.get("PYTHONPATH", "")
    active[OWN_PYTHONPATH] = chosen.get("PYTHONPATH", "")
    return active


def with_import_hook(env: dict[str, str], folder: str) -> dict[str, str]:
    """Return the variables with which Python imports the copy of the node in `folder`."""
    if not os.path.exists(f"{folder}/{IMPORT_HOOK_FILE}"):
        return env
    return {**env, "PYTHONPATH": _join_search_path(folder, env.get("PYTHONPATH"))}


def _cudnn_folder(environment: str) -> str:
    """Return the folder with the libraries of the environment's cuDNN package, or "" if none."""
    pythons = (name for name in names_in(f"{environment}/lib") if name.startswith("python"))
    folders = (f"{environment}/lib/{name}/site-packages/nvidia/cudnn/lib" for name in pythons)
    return next(filter(os.path.isdir, folders), "")


def _has_cudnn(search_path: str) -> bool:
    folders = search_path.split(":")
    return any(name.startswith("libcudnn") for folder in folders for name in names_in(folder))


def _join_search_path(*entries: str | None) -> str:
    return ":".join(filter(None, entries))


def _env_root_variable_name(active: dict[str, str]) -> str:
    """Return which of the variables `active` holds the path of the active Python environment."""
    return "VIRTUAL_ENV" if "VIRTUAL_ENV" in active else "CONDA_PREFIX"


def _bin_folders(active: dict[str, str]) -> str:
    """Return the PATH entries for the project's packages and the active Python environment."""
    prefixes = active.get(LAYER_VARIABLE), active[_env_root_variable_name(active)]
    return ":".join(f"{prefix}/bin" for prefix in prefixes if prefix)


def reactivation_prefix(shell: list[str], active: dict[str, str]) -> str:
    """Return shell code that activates the Python environment again inside a custom `shell`.

    A login shell, such as `bash -l`, sets the variables anew, and so does a container, such as
    `apptainer exec IMAGE sh`.  The values are written out, since a container may drop them all.
    """
    if len(shell) < 2 or _POSIX_SHELLS.isdisjoint(map(os.path.basename, shell)):
        return ""
    from shlex import quote  # noqa: PLC0415

    names = (
        _env_root_variable_name(active),
        LAYER_VARIABLE,
        OWN_PYTHONPATH,
        NAMED_PYTHONPATH,
        _UV_SYNCED,
    )
    exports = [f"{name}={quote(active[name])}" for name in names if name in active]
    exports.append(f'{_HOST_PYTHONPATH}="${{PYTHONPATH-}}"')
    prelude = f"export {' '.join(exports)}; "
    first = {
        "PATH": _bin_folders(active),
        "PYTHONPATH": active[OWN_PYTHONPATH],
        "R_LIBS": active.get(_FIRST_R_LIBS, ""),
    }
    for name, entries in first.items():
        if entries:
            prelude += f'[ "${{{name}-}}" = {quote(entries)} ] || '
            prelude += f'export {name}={quote(entries)}"${{{name}:+:${name}}}"; '
    if cudnn := active.get(_OWN_CUDNN):
        prelude += f"if /bin/sh -c {quote(_FINDS_CUDNN)}; then "
        prelude += f'export LD_LIBRARY_PATH={quote(cudnn)}":$LD_LIBRARY_PATH"; fi; '
    for name in "UV_NO_PROJECT", "UV_PYTHON", "PYTHONNOUSERSITE":
        if name in active:
            prelude += f'[ "${{{name}+set}}" ] || export {name}={quote(active[name])}; '
    return prelude


def boot_id() -> str:
    """Return the kernel's unique id for this boot, or "" if it has none.  Containers share their
    host's.
    """
    if sys.platform != "linux":
        return ""
    # A failed read, as when file descriptors run out, leaves `_BOOT` empty, so the next call
    # retries.
    if not _BOOT:
        _BOOT.extend(read_text("/proc/sys/kernel/random/boot_id").split())
    return _BOOT[0] if _BOOT else ""


def own_pid() -> int:
    """Return this process's pid according to /proc, which may belong to an outer pid namespace."""
    return int(os.readlink("/proc/self"))


def read_proc(pid: int, name: str) -> bytes:
    """Read /proc/PID/NAME.  Return b"" if the process has exited or the file is not readable."""
    return read_file(f"/proc/{pid}/{name}")


def read_file(path: str, bytes_max: int = sys.maxsize) -> bytes:
    """Return the file's content, or b"" if it cannot be read.

    This does not block if a node's command has replaced the file with a pipe, and it needs less
    than half the system calls of `open`.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            data = bytearray()
            while len(data) < bytes_max and (piece := os.read(descriptor, 16384)):
                data += piece
            return bytes(data)
        finally:
            os.close(descriptor)
    except OSError:
        return b""


def mount_entry(path: str) -> str:
    """Return the line of /proc/self/mountinfo for the disk of `path`, or "".  Raises OSError."""
    device = os.stat(path).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    lines = read_text("/proc/self/mountinfo").split("\n")
    return next((line for line in lines if line.split()[2:3] == [number]), "")


def read_text(path: str) -> str:
    """Return the file's text without surrounding whitespace, or "" if it cannot be read."""
    return read_file(path).decode("utf-8", "replace").strip()


def read_json_object(folder: str, name: str) -> dict[str, Any]:
    """Read a JSON object from a file.  Return an empty dict if the file is missing or damaged."""
    with suppress(ValueError):
        record = json.loads(read_file(os.path.join(folder, name)))
        return record if isinstance(record, dict) else {}
    return {}


def workdir_of(folder: str) -> str:
    """Return the user's own folder in which the node's commands run (the setting `workdir`), or ""
    if the node has none.
    """
    return os.fsdecode(read_file(os.path.join(folder, WORKDIR_FILE)))


@contextmanager
def open_descriptor(path: str | os.PathLike[str], flags: int = os.O_RDONLY) -> Iterator[int]:
    """Open the file without blocking, and yield its descriptor.  A new file gets mode 0600."""
    descriptor = os.open(path, flags | os.O_NONBLOCK, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def refresh_nfs_cache(path: str) -> None:
    """Open and close a file or folder, which makes NFS drop its cached sizes and missing names."""
    with suppress(OSError):
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))


def wait_until_visible(folder: str, names: Collection[str] | None = None) -> None:
    """Wait a limited time until this host can access the files that other hosts have created in a
    shared folder.  If `names` is given, wait only for those files.

    Some network disks still report a new file as missing, although they already list it.
    """

    def is_missing(name: str) -> bool:
        try:
            os.lstat(os.path.join(folder, name))
        except FileNotFoundError:
            return True
        return False

    refresh_nfs_cache(folder)
    until, pause = time.monotonic() + LAG_S, 0.001
    with suppress(OSError):
        hidden = {*filter(is_missing, os.listdir(folder) if names is None else names)}
        while hidden and (hidden := hidden & {*os.listdir(folder)}) and time.monotonic() < until:
            time.sleep(pause := min(2 * pause, 0.5))
            hidden = {*filter(is_missing, hidden)}


def is_locked(path: str, *, even_shared: bool = False) -> bool:
    """Return whether the file has an exclusive lock, or with `even_shared` any lock.

    The latter test opens the file for writing, because NFS requires that for an exclusive lock.
    """
    try:
        with open_descriptor(path, os.O_RDWR if even_shared else os.O_RDONLY) as file:
            fcntl.flock(file, (fcntl.LOCK_EX if even_shared else fcntl.LOCK_SH) | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def names_in(folder: str) -> list[str]:
    """Return the names in the folder, or an empty list if it cannot be listed."""
    with suppress(OSError):
        return os.listdir(folder)
    return []


def remove_flat_folder(
    folder: str | os.PathLike[str], names: Collection[str] | None = None
) -> bool:
    """Delete a folder that has no subfolders, and return whether that succeeded.  A link in its
    place is not followed.  `names` is its listing, if the caller has one.

    This needs far fewer system calls than `shutil.rmtree`.  It does not check for mounts either.
    """
    try:
        with open_descriptor(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW) as descriptor:
            for name in os.listdir(descriptor) if names is None else names:
                os.unlink(name, dir_fd=descriptor)
        os.rmdir(folder)
    except OSError:
        return False
    return True


def close_inherited_descriptors(*but: int | None) -> None:
    """Close all descriptors except the standard streams and `but`.

    An inherited pipe or socket would otherwise block a process that waits for it to close.
    """
    with suppress(OSError):
        for descriptor in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, *but}:
            # Ignore errors, because the list includes the descriptor that `listdir` has closed.
            with suppress(OSError):
                os.close(descriptor)


def send_signal(pid: int, number: int) -> None:
    """Send a signal, and ignore the error if the process has exited or belongs to another user."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def proc_stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat, starting with the state.  The pid and the process name
    are dropped, because spaces in the name would shift the other fields.
    """
    return read_proc(pid, "stat").rpartition(b")")[2].split()


def _ids_in_proc_folder(folder: str) -> list[int]:
    """Return the process or thread ids that are listed in `folder`, such as /proc."""
    return [int(name) for name in names_in(folder) if name.isdecimal()]


@lru_cache(maxsize=None)
def _proc_lists_children() -> bool:
    """Return whether /proc lists the children of processes (CONFIG_PROC_CHILDREN)."""
    return os.path.exists("/proc/thread-self/children")


def child_pids(pid: int) -> list[int]:
    """Return the pids of the process's direct children, from all its threads."""
    if not _proc_lists_children():
        return [
            other
            for other in _ids_in_proc_folder("/proc")
            if proc_stat_fields(other)[1:2] == [b"%d" % pid]
        ]
    threads = _ids_in_proc_folder(f"/proc/{pid}/task")
    return [
        int(word)
        for thread in threads
        for word in read_proc(pid, f"task/{thread}/children").split()
    ]


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of the process, in breadth-first order."""
    pids = child_pids(pid)
    for child in pids:
        pids.extend(child_pids(child))
    return pids


def pids_by_marked_folder(
    folders: Collection[str], variable: str = LEASE_VARIABLE
) -> dict[str, list[int]]:
    """Find the processes whose environment variable `variable` names one of the `folders`, and
    return their pids by folder.
    """
    marks = {os.fsencode(f"{variable}={folder}"): folder for folder in folders}
    pids_by_folder: dict[str, list[int]] = {}
    for pid in _ids_in_proc_folder("/proc"):
        for mark in marks.keys() & read_proc(pid, "environ").split(b"\0"):
            pids_by_folder.setdefault(marks[mark], []).append(pid)
    return pids_by_folder


def exit_code(status: int) -> int:
    """Convert a `waitpid` status to an exit code, which is the negated signal number after
    a kill."""
    return -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)


def describe_exit_code(code: int) -> str:
    """Describe an exit code in words, such as "exited with code 1" or "was ended by SIGKILL"."""
    return f"exited with code {code}" if code >= 0 else f"was ended by {signal_name(-code)}"


def signal_name(number: int) -> str:
    """Return the name of a Linux signal number, such as "SIGTERM"."""
    if sys.platform != "linux":
        names = {number: f"SIG{name}" for number, name in enumerate(_LINUX_SIGNALS.split(), 1)}
        return names.get(number, f"signal {number}")
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def hardware_address() -> str:
    """Return a MAC address that identifies this host, preferring the interface with the default
    route.  Return "" if there is none, or if it is an address that many hosts share.

    This asks through a socket, because /sys may describe another network namespace.
    """
    names = [route[0] for route in _proc_net_table("route") if route[1:2] == ["00000000"]]
    with suppress(OSError), socket.socket() as probe:
        for name in [*names, *(name for _, name in sorted(socket.if_nameindex()))]:
            answer = fcntl.ioctl(probe, _SIOCGIFHWADDR, struct.pack("40s", os.fsencode(name)))
            address = answer[18:24]
            if any(address):
                return "" if address.hex().startswith(_COMMON_ADDRESSES) else address.hex()
    return ""


def network_interface_for(host: str) -> str | None:
    """Return the name of the local network interface, such as "eth0", through which this machine is
    reached as `host`.  Return None if that cannot be determined.

    The interface of the default route is the fallback in two cases.  One is that no interface has
    the address, as behind NAT.  The other is that the machine's host name resolves to a loopback
    address, as is usual on Debian.
    """
    with suppress(OSError, UnicodeError):
        addresses = [
            str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        ]
        external = [
            address for address in addresses if not address.startswith("127.") and address != "::1"
        ]
        interfaces = _interface_names_by_address()
        if not external and host in ("localhost", *addresses):
            return interfaces.get("127.0.0.1")
        default = next(
            (row[0] for row in _proc_net_table("route") if row[1] == row[7] == "00000000"), None
        )
        return next((interfaces[address] for address in external if address in interfaces), default)
    return None


def _interface_names_by_address() -> dict[str, str]:
    """Return the names of this machine's network interfaces, by IP address."""
    names = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            # The call fails for an interface without an IPv4 address.
            with suppress(OSError):
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                names[socket.inet_ntoa(answer[20:24])] = name
    for fields in _proc_net_table("if_inet6"):
        names[socket.inet_ntop(socket.AF_INET6, bytes.fromhex(fields[0]))] = fields[-1]
    return names


def _proc_net_table(name: str) -> list[list[str]]:
    return [line.split() for line in read_text(f"/proc/net/{name}").splitlines()]

"""Imports the package once, and forks a Python program for each request of `client.py`.

A request has the program's words, folder, variables and open files, and a socket for two answers:
its pid, and later its wait status.  The server ends when all clients have closed their socket.
"""

import atexit
import fcntl
import gc
import importlib
import json
import os
import pkgutil
import runpy
import select
import signal
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path

import cluster_reconciler
from cluster_reconciler.executors.providers.common import keeper_program
from tests.kits.forks import client
from tests.kits.pidfd import pidfd_open

NOT_PRELOADED = (
    # Importing these has an effect, or reads the variables of the process.
    *("__main__", "cli.program", "front", "hydra_plugins", "executors.node"),
    "providers.ec2",
    # These are rarely needed, and would make each fork dearer.
    *("conformance", "testing", "dashboard"),
)


def preload(package):
    for found in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        if not found.name.endswith(NOT_PRELOADED):
            module = importlib.import_module(found.name)
            if found.ispkg:
                preload(module)


def serve(requests):
    """Answer requests.  Return only in a forked process, with its request and open files."""
    children = {}
    while True:
        for ready in select.select([requests, *children], [], [])[0]:
            if ready is not requests:
                report_end(*children.pop(ready))
                os.close(ready)
                continue
            data, files, _, _ = socket.recv_fds(requests, 2 * client.ROOM, 64)
            if not data:
                os._exit(0)
            pid = os.fork()
            if pid == 0:
                requests.close()
                return json.loads(data), files
            answers, *others = files
            children[pidfd_open(pid)] = pid, answers
            for file in others:
                os.close(file)


def report_end(pid, answers):
    _, status = os.waitpid(pid, 0)
    try:
        os.write(answers, b"%d" % status)
    except ConnectionError:
        pass  # A background reconciler outlives the program that started it.
    finally:
        os.close(answers)


def become(request, files):
    """Give this process all that a new program would have got from its parent."""
    answers, *others = files
    if request["new_session"]:
        os.setsid()
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["variables"])
    time.tzset()
    tempfile.tempdir = None
    show_in_proc(request["words"], [f"{name}={value}" for name, value in os.environ.items()])
    os.write(answers, b"pid %d" % os.getpid())
    keep_only(dict(zip(request["descriptors"], others, strict=True)))
    sys.stdout.reconfigure(line_buffering=os.isatty(1))


def show_in_proc(words, variables):
    """Overwrite the command line and variables in /proc, where tests look for secrets and leaks."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    addresses = [int(field) for field in fields[45:49]]
    with open("/proc/self/mem", "wb", buffering=0) as memory:
        for texts, (start, end) in (words, addresses[:2]), (variables, addresses[2:]):
            memory.seek(start)
            memory.write(b"\0".join(map(os.fsencode, texts)).ljust(end - start, b"\0"))


def keep_only(files):
    """Move each open file to the descriptor that is its key, and close all others."""
    above = max(files) + 1
    copies = {number: fcntl.fcntl(file, fcntl.F_DUPFD, above) for number, file in files.items()}
    os.closerange(0, above)
    for number, copy in copies.items():
        os.dup2(copy, number)
    os.closerange(above, os.sysconf("SC_OPEN_MAX"))


def run(words):
    """Run the program as Python would."""
    sys.orig_argv = words
    if client.has_forkable_path(os.environ):
        sys.path.insert(1, os.environ["PYTHONPATH"])
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")
    match words[1:]:
        case ["-P", "-m", module, *arguments]:
            sys.path[0] = os.devnull  # `sys.flags` still says that the first entry is the caller's.
        case ["-m", module, *arguments]:
            sys.path[0] = os.getcwd()
        case [script, *_]:
            sys.path[0] = os.path.dirname(os.path.realpath(script))
            sys.argv = words[1:]
            main = sys.modules["__main__"] = type(sys)("__main__")
            main.__file__ = os.path.abspath(script)
            exec(compile(Path(script).read_bytes(), main.__file__, "exec"), vars(main))
            return
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def exit_quickly(code):
    """Exit as Python does, but free no modules, which takes longer than most commands."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def main():
    on_ctrl_c = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Tests still clean up after that.
    gc.disable()
    preload(cluster_reconciler)
    keeper_program.agent_program()
    keeper_program.fork_server_program(compiled=True)
    keeper_program.keeper_program(compiled=True)
    gc.freeze()
    gc.enable()
    request, files = serve(socket.socket(fileno=int(sys.argv[1])))
    signal.signal(signal.SIGINT, on_ctrl_c)
    become(request, files)
    server = request["descriptors"][-1]
    os.set_inheritable(server, False)
    client.use(server)  # The program's own reconciler is forked too.
    try:
        run(request["words"])
    except SystemExit as end:
        if not isinstance(end.code, int):
            raise
        exit_quickly(end.code)
    exit_quickly(0)


if __name__ == "__main__":
    main()

"""The installed program: runs `main`, and after Ctrl-C ends the process by SIGINT.

Shells expect that: a loop around the program then ends too, and `$?` is 130.

In a container without an init program, this is process 1, which must reap every orphan, including
those of `docker exec` and of health checks.  Waiting for arbitrary children would steal exit codes
from the code that started them.  So process 1 only reaps, and `main` runs in a child process.
"""

import gc
import os
import signal
import sys
from typing import NoReturn

lazy from cluster_reconciler.actors.interfaces.cli.exit_codes import signal_exit_code
lazy from cluster_reconciler.actors.interfaces.cli.main import main
lazy from cluster_reconciler.actors.interfaces.controller.login import start_early_login

if signal.getsignal(signal.SIGINT) == signal.default_int_handler:
    # Let Ctrl-C kill the process during the imports, where a KeyboardInterrupt could get lost.
    # Nothing needs cleaning up yet.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

_SI_KERNEL = 0x80
_KEYBOARD_SIGNALS = {signal.SIGINT, signal.SIGQUIT}
_FORWARDED_SIGNALS = {*_KEYBOARD_SIGNALS, signal.SIGTERM, signal.SIGHUP}


def run() -> int:
    """Run the command line and return its exit code.

    After Ctrl-C, the process kills itself with SIGINT instead, as shells expect.
    """
    # PID 1 ignores signals for which it has no handler.  Fork first, so that Ctrl-C and SIGTERM
    # work during the slow imports.
    _fork_if_pid_one()
    # Turn garbage collection off to speed up the imports, which make little garbage.
    gc.disable()
    # Speed up `status` by logging in to the run's controller while `main` is imported.  The SSH
    # login works only if stdin, stdout and stderr are all open.
    if sys.argv[1:2] == ["status"] and sys.stdin and sys.stdout and sys.stderr:
        start_early_login()
    code = main(exit_now=os._exit, imported=resume_garbage_collection, may_fork=True)
    if code == signal_exit_code(signal.SIGINT):
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    return code


def resume_garbage_collection() -> None:
    """Turn garbage collection back on, once the imports are done."""
    # Exempt the imported modules from collection, because they live until the process exits.
    gc.freeze()
    # `status` and `results` exit quickly and make little garbage, so leave garbage collection off.
    is_brief = sys.argv[1:2] == ["results"] or sys.argv[1:] == ["status"]
    if not is_brief:
        gc.enable()


def _fork_if_pid_one() -> None:
    """If this is PID 1, fork: the parent acts as init, and only the child returns.

    Call it before any thread is started.
    """
    if os.getpid() != 1:
        return
    # We may have inherited SIG_IGN for SIGCHLD, which would discard the child's exit code.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*_FORWARDED_SIGNALS, signal.SIGCHLD})
    try:
        program = os.fork()
    except OSError:
        # The process limit is reached.  Continue as PID 1, because some subcommands need no further
        # processes.
        program = 0
    if program:
        _run_as_container_init(program)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _run_as_container_init(program: int) -> NoReturn:
    """Do the job of PID 1 in a container: reap orphaned processes, and forward signals to the child
    whose pid is `program`.

    When that child exits, exit with the same code.
    """
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == program:
            code = os.waitstatus_to_exitcode(status)
            # If signal N killed the child, exit with 128 + N, like a shell.  PID 1 cannot kill
            # itself with the same signal.
            os._exit(code if code >= 0 else 128 - code)
        if pid == 0:
            came = signal.sigwaitinfo({*_FORWARDED_SIGNALS, signal.SIGCHLD})
            # Do not forward Ctrl-C from the terminal, because the child has received it too.
            is_key = came.si_signo in _KEYBOARD_SIGNALS and came.si_code == _SI_KERNEL
            if came.si_signo in _FORWARDED_SIGNALS and not is_key:
                os.kill(program, came.si_signo)

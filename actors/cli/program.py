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

if signal.getsignal(signal.SIGINT) == signal.default_int_handler:
    # Nothing runs yet.  A KeyboardInterrupt could get lost in the modules that are imported now.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

_SI_KERNEL = 0x80
_KEYS = {signal.SIGINT, signal.SIGQUIT}
_PASSED_ON = {*_KEYS, signal.SIGTERM, signal.SIGHUP}


def run() -> int:
    """Run the command line and return its exit code.

    After Ctrl-C, the process kills itself with SIGINT instead, as shells expect.
    """
    _leave_process_one()  # Before the slow imports: until then, process 1 hears no signal.
    gc.disable()  # Imports make little garbage.
    # Logging in early needs all standard streams, and `prepare_streams` has not run yet.
    if sys.argv[1:2] == ["status"] and sys.stdin and sys.stdout and sys.stderr:
        from cluster_reconciler.actors.ssh_controller.login import begin_early  # noqa: PLC0415

        begin_early()
    from cluster_reconciler.actors.cli.exit_codes import after_signal  # noqa: PLC0415  # see above
    from cluster_reconciler.actors.cli.main import main  # noqa: PLC0415

    code = main(exit_now=os._exit, imported=resume_collecting, may_fork=True)
    if code == after_signal(signal.SIGINT):
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    return code


def resume_collecting() -> None:
    """Turn garbage collection back on, once the imports are done."""
    gc.freeze()  # Modules live until the end, so collections need not visit them again.
    # These end at once, import more as they go, and keep nearly all that they read.
    is_brief = sys.argv[1:2] == ["results"] or sys.argv[1:] == ["status"]
    if not is_brief:
        gc.enable()


def _leave_process_one() -> None:
    """If this is PID 1, fork: the parent acts as init, and only the child returns.

    Call it before any thread is started.
    """
    if os.getpid() != 1:
        return
    # While it is ignored, the kernel throws exit codes away.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*_PASSED_ON, signal.SIGCHLD})
    try:
        program = os.fork()
    except OSError:  # A limit of processes.  Subcommands that start none still work.
        program = 0
    if program:
        _serve(program)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve(program: int) -> NoReturn:
    """Do the job of PID 1 in a container: reap orphaned processes, and forward signals to the child
    whose pid is `program`.

    When that child exits, exit with the same code.
    """
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == program:
            code = os.waitstatus_to_exitcode(status)
            # Process 1 can't end by a signal of its own, so it names it as a shell does.
            os._exit(code if code >= 0 else 128 - code)
        if pid == 0:
            came = signal.sigwaitinfo({*_PASSED_ON, signal.SIGCHLD})
            # The terminal signals both processes, so a forwarded Ctrl-C might count twice.
            is_key = came.si_signo in _KEYS and came.si_code == _SI_KERNEL
            if came.si_signo in _PASSED_ON and not is_key:
                os.kill(program, came.si_signo)

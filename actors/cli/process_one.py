"""Does the duties of process 1, for a container that has no init program.

Process 1 inherits every orphan, also those of `docker exec` and of health checks, and must collect
them.  To wait for any child would take exit codes from the code that has started it.  So process 1
does nothing else, and the program goes on in a child.
"""

import os
import signal
from typing import NoReturn

_SI_KERNEL = 0x80
_KEYS = {signal.SIGINT, signal.SIGQUIT}
_PASSED_ON = {*_KEYS, signal.SIGTERM, signal.SIGHUP}


def leave_process_one() -> None:
    """If this is process 1, return in a child of it.  Call it before any thread is started."""
    if os.getpid() != 1:
        return
    # While it is ignored, the kernel throws exit codes away.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*_PASSED_ON, signal.SIGCHLD})
    try:
        program = os.fork()
    except OSError:  # A limit of processes.  Verbs that start none still work.
        program = 0
    if program:
        _serve(program)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve(program: int) -> NoReturn:
    """Collect children and pass signals on, then end with the program's exit code."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == program:
            code = os.waitstatus_to_exitcode(status)
            # Process 1 can't end by a signal of its own, so it names it as a shell does.
            os._exit(code if code >= 0 else 128 - code)
        if pid == 0:
            came = signal.sigwaitinfo({*_PASSED_ON, signal.SIGCHLD})
            # The terminal sends a key to both.  Passed on, one Ctrl-C might count as two.
            is_key = came.si_signo in _KEYS and came.si_code == _SI_KERNEL
            if came.si_signo in _PASSED_ON and not is_key:
                os.kill(program, came.si_signo)

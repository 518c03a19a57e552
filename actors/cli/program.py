"""The installed program: runs `main`, and after Ctrl-C ends the process by SIGINT.

Shells expect that: a loop around the program then ends too, and `$?` is 130.
"""

import gc
import os
import signal

if signal.getsignal(signal.SIGINT) == signal.default_int_handler:
    # Nothing runs yet.  A KeyboardInterrupt could get lost in the modules that are imported now.
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def run() -> int:
    """Run `main` and return its exit code, or end by SIGINT."""
    from cluster_reconciler.actors.cli.process_one import leave_process_one  # noqa: PLC0415

    leave_process_one()  # Before the slow imports: until then, process 1 hears no signal.
    gc.disable()  # Imports make little garbage.
    from cluster_reconciler.actors.cli.exit_codes import after_signal  # noqa: PLC0415  # see above
    from cluster_reconciler.actors.cli.main import main  # noqa: PLC0415

    code = main(exit_now=os._exit, imported=_resume_collecting)
    if code == after_signal(signal.SIGINT):
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    return code


def _resume_collecting() -> None:
    gc.freeze()  # Modules live until the end, so collections need not visit them again.
    gc.enable()

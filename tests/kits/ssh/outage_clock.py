"""One stepped clock for an SSH host and a reconciler process that are out of contact."""

from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.ssh.pings import host_clock
from tests.kits.waiting import until

_SOURCE = """
def adapt(module, adapt_deadlines=adapt):
    adapt_deadlines(module)
    if module.__name__.endswith(".remote.clock"):
        def new_event_loop(create=module.current.new_event_loop):
            loop = create()
            loop.time = module.monotonic
            return loop
        module.current.monotonic = lambda: time.monotonic() + ahead()
        module.current.new_event_loop = new_event_loop
    elif module.__name__.endswith(".decider.allowances"):
        def join_deadline(node, now, retry, renew=module.join_deadline):
            os.utime({renewed!r}, (0, now.timestamp()))
            return renew(node, now, retry)
        module.join_deadline = join_deadline
"""


class OutageClock(ReconcilerClock):
    """Also steps the provider's timers, and the host's if `python` is `STEPPED_PYTHON`.

    Advance it only while the host is unplugged, or the reconciler is frozen or dead.
    """

    def __init__(self, folder, host=None):
        super().__init__(folder)
        self.machine_clock = host and host_clock(host)
        self._renewed = folder / "renewed"
        self._renewed.touch()
        self.source += _SOURCE.format(renewed=str(self._renewed))
        (folder / "sitecustomize.py").write_text(self.source)

    def advance(self, seconds):
        if self.machine_clock:
            self.machine_clock.advance(seconds)
        super().advance(seconds)

    def await_join_renewal(self):
        """Wait until the reconciler starts a node's `join_timeout` anew."""
        now = self.time()
        until(lambda: self._renewed.stat().st_mtime >= now, "join_timeout is renewed")

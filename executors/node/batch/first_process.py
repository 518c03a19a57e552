"""The process that keeps a scheduler's machine alive: process 1 of a pod, or the batch script of a
job.

It starts the commands that `handover.py` brings, because Slurm kills whatever a step has started
when that step ends.  It stays while a keeper runs or a reconciler is there, also after TERM, so
that commands stop in order and outputs can be fetched.  With neither, it exits after a timeout.

Its socket is abstract, so it needs no folder, and both sides check the other's user.  The name has
a random suffix, so nobody can take it first.  Each packet begins with a letter:

    to it     c WORDS      with three descriptors: run this command; a 0 byte ends each word
              r SECONDS    a reconciler is there; wait so long for the next after this connection
              k            a keeper runs until this connection ends
              h SECONDS    the machine holds outputs; wait so much longer
              i SECONDS    it is idle; wait at most so long, or without a number as at its start.
                           Paths may follow, each after a 0 byte: the time runs once they exist
              w TEXT       its termination message, until the next k
              z CODE       its exit code if it ends by itself, unless that is 0; until the next k
    from it   the command's exit code, in digits; after r and k, `e`: the machine ends

A third argument says that its container is started again after a failure.  It then exits with 0
unless it got TERM, and notes in that file how long it would wait, for its successor after a kill.

This process outlives upgrades, so the protocol must stay compatible.  Unknown letters are ignored.
The source is embedded in each pod spec and batch script, and imports only modules that load
quickly.
"""

import _signal  # type: ignore[import-not-found]
import _socket
import os
import select
import sys
import time

PREFIX, VARIABLE = "cluster-reconciler", "CLUSTER_RECONCILER_FIRST_PROCESS"
GIVEN_BACK, UNATTENDED, TERMINATED = 0, 75, 143
"""The exit codes of a pod's or Slurm job's main process: `GIVEN_BACK` after the node's command has
ended, `UNATTENDED` if no reconciler connected in time, and `TERMINATED` after SIGTERM.
"""
ALONE = "no reconciler was there"
"""The phrase in a pod's or job's exit message that shows it gave up waiting for a reconciler."""


class FirstProcess:
    """The main process of a Slurm job or Kubernetes pod.  It keeps the job or pod alive, and runs
    the commands that clients send to its Unix socket.

    Each client (peer) is identified by the file descriptor of its connection.
    """

    def __init__(self, name: str, timeout: float, note: str = "") -> None:
        self.note = note
        try:
            with open(note, "rb") as file:
                timeout = float(file.read())
        except (OSError, ValueError):
            pass
        self.address = "/".join([PREFIX, os.getenv("SLURM_JOB_ID", ""), name, os.urandom(6).hex()])
        self.listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        self.listener.bind("\0" + self.address)
        self.listener.listen(64)
        self.peers: dict[int, _socket.socket] = {}
        self.roles: dict[int, bytes] = {}
        self.commands: dict[int, int] = {}
        self.timeout, self.left_at, self.latest = timeout, time.monotonic(), -1
        self.first = self.most = timeout
        self.idle_at, self.more, self.words, self.code = self.left_at, 0.0, b"", UNATTENDED
        self.awaited: list[bytes] = []
        self.notified: set[int] = set()
        self.is_ending, self.result = False, 0

    def serve(self) -> int:
        """Serve clients until this Slurm job or pod is no longer needed, and return its exit
        code.
        """
        woken, wake = os.pipe()
        os.set_blocking(wake, False)
        _signal.set_wakeup_fd(wake)
        for number in (_signal.SIGCHLD, _signal.SIGUSR1, _signal.SIGUSR2):
            _signal.signal(number, lambda *_: None)  # `scancel --signal` may send USR1 or USR2.
        for number in (_signal.SIGTERM, _signal.SIGINT, _signal.SIGHUP):
            _signal.signal(number, self.end)
        while (seconds := self.time_left()) > 0:
            watched = [*self.peers, woken, self.listener.fileno()]
            for ready in select.select(watched, [], [], min(seconds, 60))[0]:
                try:
                    if ready in self.peers:
                        self.read(ready)
                    elif ready == woken:
                        os.read(woken, 4096)
                        self.reap()
                    else:
                        self.accept()
                except (OSError, ValueError):  # noqa: PERF203 - no peer may end it
                    self.drop(ready)
        if not self.is_ending:
            seconds = min(self.timeout, self.most) + self.more
            self.words += f"{ALONE} for {seconds:g} s\n".encode()
        if os.getpid() == 1 and os.access("/dev/termination-log", os.W_OK):
            os.write(os.open("/dev/termination-log", os.O_WRONLY), self.words)
        os.write(2, self.words)
        if self.is_ending:
            return TERMINATED
        return 0 if self.note else self.result or self.code

    def end(self, *_: object) -> None:
        """Begin shutting down this Slurm job or pod.  This is a signal handler."""
        self.is_ending = True

    def time_left(self) -> float:
        """Return the seconds to wait before checking again whether this Slurm job or pod may exit.
        Zero or less means that it may exit now.

        During a shutdown, this also notifies the processes that still use the job.
        """
        if self.is_ending:
            for peer in self.roles.keys() - self.notified:
                self.notified.add(peer)
                self.send(peer, b"e")
        if self.roles:
            return 60
        while self.awaited and os.path.exists(self.awaited[-1]):
            self.awaited.pop()
        self.idle_at = time.monotonic() if self.awaited else self.idle_at
        until = min(self.left_at + self.timeout, max(self.left_at, self.idle_at) + self.most)
        if self.commands:  # Leave time to deliver the exit code of an agent that just left.
            until = max(until, self.left_at + 0.5)
        return 0 if self.is_ending else until + self.more - time.monotonic()

    def accept(self) -> None:
        """Accept a new connection, and close it again if it comes from another user."""
        peer = _socket.socket(fileno=self.listener._accept()[0])  # type: ignore[attr-defined]
        facts = peer.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)
        if memoryview(facts).cast("I")[1] == os.geteuid():
            self.peers[peer.fileno()] = peer
        else:
            peer.close()

    def read(self, peer: int) -> None:
        """Read and handle one request from the client `peer`, such as to run a command or to keep
        this job or pod up.
        """
        data, extra, _, _ = self.peers[peer].recvmsg(1 << 18, 64, _socket.MSG_CMSG_CLOEXEC)
        streams = [fd for _, _, packed in extra for fd in memoryview(packed).cast("i")]
        try:
            if not data:
                self.drop(peer)
            elif data[:1] == b"c":
                self.commands[peer] = self.start(data[1:].split(b"\0")[:-1], streams)
            elif data[:1] == b"r":
                self.latest = self.latest if peer in self.roles else peer
                self.timeout = float(data[1:]) if peer == self.latest else self.timeout
                self.roles[peer] = b"r"
            elif data[:1] == b"k":
                self.roles[peer], self.most = b"k", float("inf")
                self.words, self.code, self.result = b"", UNATTENDED, 0
            elif data[:1] == b"h":
                self.more = float(data[1:])
            elif data[:1] == b"i":
                seconds, *self.awaited = data[1:].split(b"\0")
                self.idle_at, self.most = time.monotonic(), float(seconds or self.first)
                self.code = GIVEN_BACK if seconds else UNATTENDED
            elif data[:1] == b"w":
                self.words = data[1:]
            elif data[:1] == b"z":
                self.result = int(data[1:])
            if self.note:
                self.note_wait()
        finally:
            for stream in streams:
                os.close(stream)

    def note_wait(self) -> None:
        """Save this process's timeout for hearing from a reconciler, so that the same timeout
        applies if the container restarts.

        The file is overwritten without truncating it, so a crash or a full disk cannot leave it
        empty.
        """
        try:
            with open(os.open(self.note, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.write(b"%24.1f" % (min(self.timeout, self.most) + self.more))
        except OSError:
            pass

    def start(self, words: "list[bytes]", streams: "list[int]") -> int:
        """Start the command `words` with the given standard streams, and return its pid."""
        if pid := os.fork():
            return pid
        try:
            for number, stream in enumerate(streams):
                os.dup2(stream, number)
            for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores these; reset them.
                _signal.signal(number, _signal.SIG_DFL)
            os.environ[VARIABLE] = self.address
            os.execvp(words[0], words)  # noqa: S606
        except OSError as error:
            os.write(2, words[0] + f": {error.strerror}\n".encode())
        finally:
            os._exit(127)

    def reap(self) -> None:
        """Reap exited child processes, and send each command's exit code to the client that
        requested the command.
        """
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            pid, status = ended
            for peer in [peer for peer in self.commands if self.commands[peer] == pid]:
                del self.commands[peer]
                self.send(peer, b"%d" % (128 + status % 128 if status % 128 else status >> 8))

    def send(self, peer: int, data: bytes) -> None:
        """Send `data` to the client `peer` without blocking.  Errors are ignored, because the next
        read notices a disconnect.
        """
        try:  # noqa: SIM105 - contextlib loads slowly
            self.peers[peer].send(data, _socket.MSG_DONTWAIT)
        except OSError:
            pass

    def drop(self, peer: int) -> None:
        """Disconnect the client `peer`.  If a command is running for that client, send the command
        SIGHUP.
        """
        self.notified.discard(peer)
        if self.roles.pop(peer, None) == b"r":
            self.left_at = time.monotonic()
        if peer in self.commands:
            os.kill(self.commands.pop(peer), _signal.SIGHUP)
        if peer in self.peers:
            self.peers.pop(peer).close()


if __name__ == "__main__":
    sys.exit(FirstProcess(sys.argv[1], float(sys.argv[2]), *sys.argv[3:]).serve())

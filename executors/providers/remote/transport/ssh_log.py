"""Parses the standard error of `ssh`, to find how far a login has come and why it has failed.

`ssh` alone decides whether a login succeeds.  Unknown messages only make the advice less exact.
"""

import os
import re
import shlex
from collections.abc import Sequence

from cluster_reconciler.executors.providers import ssh_agents
from cluster_reconciler.executors.providers.remote.transport import ssh_keys
from cluster_reconciler.executors.providers.remote.transport.channel import (
    Fault,
    ReachPhase,
    Readable,
    masked_last_line,
    shortage_fault,
)
from cluster_reconciler.executors.providers.remote.transport.login_backoff import (
    LoginNeeded,
    LoginNotApproved,
    PushUnanswered,
)
from cluster_reconciler.executors.providers.remote.transport.ssh_settings import (
    Hop,
    hops_that_log_in,
)
from cluster_reconciler.executors.providers.remote.transport.ssh_target import (
    refused_host_key_fault,
)
from cluster_reconciler.executors.redaction.login_prompts import quote_prompt

DIALS = re.compile(rb"debug1: (Connecting to|Executing proxy)")
KNOWS_HOST = re.compile(rb"debug1: SSH2_MSG_NEWKEYS sent")
HAS_SESSION = re.compile(rb"debug1: (Sending command: echo;|\w+: master session id).*\n")
OFFERS_DIALOG = re.compile(rb"Permission denied \(.*keyboard-interactive")
PUSH_WAIT_S = 10.0
"""The fewest seconds for which a push waits for its answer.  A faster refusal has another cause."""

_NO_FORK = r"^.*(?:fork\b.*(?:temporarily unavailable|Cannot allocate memory)|Cannot fork)"
_ACCEPTED, _FIRST_FACTOR = "Authenticated to ", "with partial success"
_PROXY_ENDED = re.compile(
    r"Connection closed by UNKNOWN port 65535"
    r"|banner exchange: Connection to UNKNOWN port 65535: Broken pipe"
)
"""`ssh` prints the second form if its proxy exits before `ssh` has sent its greeting."""
_NOISE_LINES = re.compile(
    r"debug\d: |@|\w+_exchange_identification: Connection closed|stdio forwarding failed"
    rf"|Killed by signal|Host key verification failed|Disconnected from|{_PROXY_ENDED.pattern}"
    r"|Transferred: sent|Bytes per second|Authenticated |\*\* "
)
"""Matches the lines of `ssh` that do not help to explain a failure."""
_NO_SESSION = r"^(?:channel \d+: open failed: .*|exec request failed on channel \d+)"
_MASTER_IS_FULL = "Session open refused by peer"
_OLD_ALGORITHM = r"no mutual signature algorithm|Skipping \S+ key .* not in PubkeyAccepted"
_NEW_KEY = "ask the host's administrator for a new one"
_KEY_FAULTS = {
    r"^Host key .* revoked by file (.*)": "is revoked by RevokedHostKeys {}; " + _NEW_KEY,
    r"^Error checking host key .* in revoked keys file (.*)": (
        "cannot be checked against RevokedHostKeys {}; repair that file"
    ),
    r"host key for .* is marked as (revoked)": "is {} by @revoked in known_hosts; " + _NEW_KEY,
    r"^Bad server host key: (.*)": "is refused ({}); check RequiredRSASize, or " + _NEW_KEY,
    r"^Certificate invalid: (.*)": "has a certificate that is refused ({}); " + _NEW_KEY,
    r"^Certificate signed with (disallowed) algorithm": (
        "has a certificate signed with an algorithm that CASignatureAlgorithms excludes; "
        "allow it there, or " + _NEW_KEY
    ),
    r"no matching host key type found. Their offer: (.*)": (
        "is of type {}, which HostKeyAlgorithms excludes; allow it there, or " + _NEW_KEY
    ),
}


class RemoteStderrFilter:
    """Filters the stderr of an `ssh` process, so that only the remote command's lines remain.

    Messages from `ssh` itself are recognised by the carriage return at their end.
    """

    def __init__(self, both: Readable) -> None:
        self._both, self._unfinished, self._ready = both, b"", b""

    async def read(self, n: int, /) -> bytes:
        """Read up to `n` bytes.  Return no bytes at the end of the stream."""
        while not self._ready:
            if not (data := await self._both.read(n)):
                self._ready, self._unfinished = self._unfinished, b""
                break
            *lines, self._unfinished = (self._unfinished[-4096:] + data).split(b"\n")
            self._ready = b"".join(line + b"\n" for line in lines if not line.endswith(b"\r"))
        data, self._ready = self._ready[:n], self._ready[n:]
        return data


def count_accepted(hops: Sequence[Hop], output: bytes) -> int:
    """Return how many of the jump hosts in `hops` have accepted the login so far."""
    jumps = len(hops) - 1
    has_arrived = b"debug1: Remote protocol version" in output
    return jumps if has_arrived else min(jumps, output.count(_ACCEPTED.encode()))


def diagnose_login(
    hops: Sequence[Hop], output: bytes, *, waited: float | None, dialog_s: float | None = None
) -> Fault:
    """Work out from the stderr of `ssh` why a login failed, and at which host.

    `waited` is the timeout in seconds that expired, or None if `ssh` exited by itself.
    `dialog_s` is how long the login has taken, if it was allowed to be keyboard-interactive.
    """
    log = _SshLog(output, waited)
    if line := log.find(_NO_FORK):
        return shortage_fault(f"no login can be started: {line}")
    # Look for a prompt only while no host has answered, so that a banner is not taken for one.
    has_answer = log.find("^debug1: Remote protocol version|open failed: |Permission denied")
    is_proxy_stuck = not has_answer and any(hop.get("proxycommand") for hop in hops)
    if is_proxy_stuck and (prompt := quote_prompt(log.without_debug().text)):
        command = f"`{hops[-1].target.manual_command()} true`"
        return LoginNeeded("the host's ProxyCommand", prompt, command)
    route = hops_that_log_in(hops)
    hop = route[count_accepted(route, output)]
    if fault := _diagnose_approval(hop, log, dialog_s):
        return fault
    if waited and hop.target.is_jump:
        phase = ReachPhase.LOGIN if log.find(_FIRST_FACTOR) else ReachPhase.CONNECTION
        return hop.target.jump_host_fault(hop.target.generic_fault(phase, log.failure_cause))
    # Count how many hosts lie behind the one that failed.  Each host on the route has its own `ssh`
    # process, and each one behind the failure logs that its proxy has ended.
    behind = min(len(_PROXY_ENDED.findall(log.text)), len(hops) - 1)
    if behind and not log.find("open failed: (.*)"):
        hop = hops[-1 - behind]
        return hop.target.jump_host_fault(
            _diagnose_hop(hop, log.without_debug(), hops[: -1 - behind])
        )
    # A jump host works, but could not reach the next host ("open failed").  That next host is
    # another jump host if `behind > 1`, and otherwise the final host.
    if behind > 1:
        hop = hops[-behind]
        return hop.target.jump_host_fault(_diagnose_hop(hop, log.without_debug(), hops[:-behind]))
    return _diagnose_hop(hops[-1], log, hops[:-1])


def stale_master_message(hop: Hop) -> str:
    """Return the error message for a shared SSH connection (ControlMaster) that no longer responds.

    It tells the user to delete the socket and log in again.  It does not suggest `ssh -O exit`,
    which hangs if the master process is suspended.
    """
    advice = (
        f"remove it with `rm {shlex.quote(hop.control_master_socket)}`, "
        f"and log in with `{hop.target.manual_command()}`"
    )
    return f"the ControlMaster of {hop.target.address.host} does not answer; {advice}"


class _SshLog:
    """The stderr of a failed `ssh` login.  `waited` is the timeout that expired, if any."""

    def __init__(self, output: bytes, waited: float | None) -> None:
        text = output.decode("utf-8", "replace").replace("\r", "")
        # Forget the first factor of a host that has accepted the login since.
        earlier, accepted, rest = text.rpartition(_ACCEPTED)
        self.text = earlier.replace(_FIRST_FACTOR, "") + accepted + rest
        self.waited = waited

    def find(self, pattern: str) -> str:
        """Search the `ssh` log for a regex.  Return the captured group, or the whole match if the
        regex has no group, or an empty string if nothing matches.
        """
        match = re.search(pattern, self.text, re.MULTILINE)
        return match[match.lastindex or 0][:300] if match else ""

    def without_debug(self) -> _SshLog:
        """Return the `ssh` log without its debug lines.

        Use this to examine the failure of a jump host.  The debug lines would mislead, since they
        describe only the final host.
        """
        return _SshLog(re.sub(r"(?m)^debug\d: .*\n", "", self.text).encode(), self.waited)

    @property
    def last_message(self) -> str:
        """Return the last line of the `ssh` log that is not debug or routine output, or ""."""
        lines = (line for line in self.text.splitlines() if not _NOISE_LINES.match(line))
        return masked_last_line("\n".join(lines).encode()).strip().rstrip(".")

    @property
    def failure_cause(self) -> str:
        if self.waited is not None:
            return f"no answer within {self.waited:g} s"
        return self.last_message or "it was closed"


def _diagnose_approval(hop: Hop, log: _SshLog, dialog_s: float | None) -> Fault | None:
    """Return an error if the host seems to want an approval, by a push or in a browser."""
    target, latest = hop.target, log.text.rpartition(_ACCEPTED)[2]
    has_first_factor = _FIRST_FACTOR in latest
    is_waiting = log.waited and (has_first_factor or KNOWS_HOST.search(latest.encode()))
    name = f"jump host {target.address.host}" if target.is_jump else "the host"
    prompt = quote_prompt(log.without_debug().text)
    if dialog_s is not None and (has_first_factor or is_waiting):
        cause = f"{name} has not approved the login ({log.failure_cause}) {prompt}".strip()
        if not is_waiting and dialog_s < PUSH_WAIT_S:
            text = f"{cause}; see what `{target.manual_command()} true` says"
            return LoginNotApproved(ReachPhase.LOGIN, text, lasts=True)
        advice = _master_advice(hop, log)
        text = f"{cause}, perhaps because a push went unanswered; {advice}"
        return PushUnanswered(ReachPhase.LOGIN, text, lasts=True)
    if is_waiting and prompt:
        return LoginNeeded(name, prompt, f"`{target.manual_command()} true`")
    return None


def _master_advice(hop: Hop, log: _SshLog) -> str:
    """Return what the user can do about a host that wants a password or a second factor."""
    if log.find(_MASTER_IS_FULL):
        return (
            "your ControlMaster is open, but the host allows no further session on it, so close "
            "other sessions, or ask the host's administrator to raise MaxSessions"
        )
    first = "" if hop.get("controlpath") else "set ControlPath for it, and "
    return f"{first}open a master with `{hop.target.manual_command('ssh', '-MNf')}`"


def _diagnose_hop(hop: Hop, log: _SshLog, jumps: Sequence[Hop]) -> Fault:
    """Work out from the `ssh` log why the login to one jump host or destination failed."""
    target = hop.target
    if name := log.find(r"^ssh: Could not resolve hostname (\S+):"):
        return target.unknown_host_fault(name, lasts=not log.find("Temporary failure|Try again"))
    fault = _diagnose_refused_login(hop, log) or _diagnose_host_key_error(hop, log)
    if fault:
        return fault
    if log.find(KNOWS_HOST.pattern.decode()):
        if log.waited:
            advice = f"if `{target.manual_command()} true` takes longer, raise its ConnectTimeout"
            return Fault(ReachPhase.LOGIN, f"{log.failure_cause}; {advice}")
        return target.generic_fault(ReachPhase.LOGIN, log.failure_cause)
    if log.find("^debug1: Remote protocol version"):
        return target.generic_fault(
            ReachPhase.CONNECTION, f"the key exchange fails ({log.failure_cause})"
        )
    return _diagnose_connection_error(hop, log, jumps)


def _diagnose_refused_login(hop: Hop, log: _SshLog) -> Fault | None:
    """Return an error with advice if the `ssh` log shows that the host refused the login or the
    session.  Otherwise return None.
    """
    target = hop.target
    if log.find("^Received disconnect .*Too many authentication failures"):
        return target.too_many_keys_fault()
    if log.find(KNOWS_HOST.pattern.decode()) and (message := log.find(_NO_SESSION)):
        cause = f"the host accepts the login, but starts no command ({message})"
        return Fault(
            ReachPhase.LOGIN, f"{cause}; ask its administrator, who may have set MaxSessions"
        )
    if not (methods := log.find(r"Permission denied \((.*)\)\.$")):
        return None
    own_agent = hop.get("identityagent")
    if text := _key_file_problem(hop, log):
        return Fault(ReachPhase.LOGIN, text, lasts=True)
    if "publickey" not in methods or log.find(f"{_FIRST_FACTOR}|{_MASTER_IS_FULL}"):
        asked = "a second factor" if log.find(_FIRST_FACTOR) else methods
        advice = "renew your ticket with `kinit`"
        if "gssapi" not in methods or "keyboard-interactive" in methods:
            advice = _master_advice(hop, log)
        text = f"the host asks for {asked}, and nobody can be prompted; {advice}"
    elif "/" in own_agent and not ssh_agents.is_listening(own_agent):
        text = f"the ssh-agent at {own_agent} (IdentityAgent) has ended; start it, and add the key"
    elif log.find(_OLD_ALGORITHM):
        advice = "use a key of another type, or see PubkeyAcceptedAlgorithms"
        text = f"`ssh` and the host allow no common algorithm for a key; {advice}"
    else:
        return target.login_denied_fault(hop.get("user"))
    return Fault(ReachPhase.LOGIN, text, lasts=True)


def _key_file_problem(hop: Hop, log: _SshLog) -> str:
    """Return why a key file that the login needs cannot be loaded, or an empty string."""
    if log.find(_FIRST_FACTOR):
        return ""
    # If a key file was given, report only that file's error.  Ignore errors about the other keys
    # that `ssh` goes on to try from its configuration.
    if key_file := hop.target.address.key_file:
        message = log.find(rf'^(?:Load key "|no such identity: ){re.escape(hop.key_file)}"?: (.*)')
        return message and ssh_keys.explain_load_failure(key_file, message)
    if file := log.find("^Permissions .* for '(.*)' are too open"):
        return f"others can read the key {file}; run `chmod 600 {shlex.quote(file)}`"
    file = log.find('^Load key "(.*)": (?!incorrect passphrase)')
    return file and ssh_keys.explain_load_failure(file, log.find('^Load key ".*": (.*)'))


def _diagnose_host_key_error(hop: Hop, log: _SshLog) -> Fault | None:
    """Return an error with advice if the `ssh` log shows that the host's key could not be verified.
    Otherwise return None.
    """
    target = hop.target
    if log.find(KNOWS_HOST.pattern.decode()):
        return None
    fingerprint = log.find(r"^debug1: Server host (?:key|certificate): \S+ ([^\s,]+)")
    for pattern, text in _KEY_FAULTS.items():
        if detail := log.find(pattern):
            also = "or its CA " if "revoked" in text and log.find("Server host certificate") else ""
            return refused_host_key_fault(fingerprint, also + text.format(detail))
    sent = log.find(r"^The fingerprint for the (\S+)")
    known = log.find(r"^Offending (\S+) key in")
    if sent and known and sent != known and not target.has_pinned_host_key:
        cause = f"the host key is of type {sent}, and known_hosts has one of type {known}"
        return target.generic_fault(
            ReachPhase.HOST_KEY, f"{cause}; check HostKeyAlgorithms", lasts=True
        )
    how = log.find("(is known|has changed) .*you have requested strict checking")
    if how or (log.find("^Host key verification failed") and not hop.known_hosts()):
        saves_keys = hop.known_hosts() not in ([], [os.devnull])
        return target.untrusted_key_fault(
            fingerprint, is_known=how == "has changed", saves_keys=saves_keys
        )
    if log.find("^Host key verification failed|^Unable to negotiate|KnownHostsCommand.* fail"):
        cause = (
            log.find("^Warning: (the .* differs from the key for the IP .*)") or log.failure_cause
        )
        return target.generic_fault(ReachPhase.HOST_KEY, cause, lasts=True)
    return None


def _diagnose_connection_error(hop: Hop, log: _SshLog, jumps: Sequence[Hop]) -> Fault:
    target = hop.target
    where = f"port {hop.get('port')} of {hop.get('hostname')}"
    if jumps:
        where += f" through {jumps[-1].target.address.host}"
        if log.find("open failed: administratively prohibited"):
            text = (
                f"{where}: the jump host forbids it; ask its administrator for AllowTcpForwarding"
            )
            return Fault(ReachPhase.CONNECTION, text, lasts=True, of_jump_host=True)
        if log.waited and (
            shared := next((jump for jump in jumps if jump.control_master_socket), None)
        ):
            return Fault(
                ReachPhase.CONNECTION,
                f"{where}: {log.failure_cause}, or {stale_master_message(shared)}",
            )
        return target.connection_fault(where, log.find("open failed: (.*)") or log.failure_cause)
    if hop.get("proxycommand"):
        return target.generic_fault(
            ReachPhase.CONNECTION,
            f"the host's ProxyCommand fails: {log.last_message or log.failure_cause}",
        )
    if log.find("^debug1: Connection established"):
        return target.no_greeting_fault(where, log.failure_cause)
    return target.connection_fault(
        where, log.find("^ssh: connect to host .*: (.*)") or log.failure_cause
    )

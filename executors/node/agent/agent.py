"""Serves all nodes of a machine over one connection, because sshd allows only ten sessions on one.

The agent lives as long as that connection.  It claims node directories, starts keepers, and passes
their reports on.  Keepers outlive it, and the next agent attaches to them.  See `node/protocol.py`.

Large outputs, uploads and copies do not use this connection: an agent on another connection gets
`send`, `send_checkpoints`, `receive` or `sync` as its only request.

Closing an SSH channel does not stop a process that has no terminal, so the agent ends when its
standard input does.
"""

from __future__ import annotations

import json
import os
import time
from binascii import a2b_base64
from contextlib import nullcontext, suppress
from functools import partial

from cluster_reconciler.executors.node.agent.bulk import BulkPeer, serve_bulk
from cluster_reconciler.executors.node.agent.send import send_outputs, small_outputs
from cluster_reconciler.executors.node.agent.send_checkpoints import send_checkpoints
from cluster_reconciler.executors.node.agent.stored_start import (
    bypass,
    corrected,
    has_begun,
    is_starting,
    prepare,
    prepare_keeper,
    store,
    withdraw,
)
from cluster_reconciler.executors.node.agent.uploads import Caches, Upload, run_of
from cluster_reconciler.executors.node.agent.usage import measure
from cluster_reconciler.executors.node.checkpoints import probe, runs
from cluster_reconciler.executors.node.directories import START_FILE, NodeDirectories
from cluster_reconciler.executors.node.exec.records import end_commands
from cluster_reconciler.executors.node.exec.tunnels import Tunnels, await_ends
from cluster_reconciler.executors.node.files import (
    has_unfetched,
    note_amended,
    note_fetched,
    owes_outputs,
    own_outputs,
    strays,
)
from cluster_reconciler.executors.node.gpus.ledger import Ledger, uuids_in
from cluster_reconciler.executors.node.keeper.connections import BACKLOG, LineConnection
from cluster_reconciler.executors.node.keeper.gang import ALL_AT_START
from cluster_reconciler.executors.node.keeper.life import (
    STATE_FILE,
    decide,
    end_of,
    fence,
    read_life,
    unread_output,
)
from cluster_reconciler.executors.node.keeper.logs import encoded, replace_file
from cluster_reconciler.executors.node.keeper.main import fork, warm_up
from cluster_reconciler.executors.node.keeper.main import main as keeper_main
from cluster_reconciler.executors.node.keeper.pod import enter_pod
from cluster_reconciler.executors.node.keeper.presence import SHARED_FILE, Presence
from cluster_reconciler.executors.node.keeper.timer import (
    find_timer,
    hold_result,
    last_failure,
    renew,
    seconds_off,
)
from cluster_reconciler.executors.node.keeper.wall_time import NOTICE, plan_stop, stop_in
from cluster_reconciler.executors.node.live import answer_live
from cluster_reconciler.executors.node.loop import FOREVER, NEVER, Loop
from cluster_reconciler.executors.node.machine import (
    boot_id,
    close_inherited,
    read_record,
    workdir_of,
)
from cluster_reconciler.executors.node.shared_directories import (
    SharedDirectories,
    last_output,
    outcome,
    recorded_ends,
    survey,
)
from cluster_reconciler.executors.node.spoiled import FileGuard, deflated, inflated, prepare_restore
from cluster_reconciler.executors.node.sync import in_node, serve
from cluster_reconciler.executors.node.task_directories import begin_turn, machine_of
from cluster_reconciler.executors.node.trees.delivery import INPUTS, delivered
from cluster_reconciler.executors.node.trees.shared_code import drop, share
from cluster_reconciler.executors.node.workdirs import check_workdir, use_workdir

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Container, Dict, NoReturn

    Message = Dict[str, Any]

LINE_BYTES_MAX = 16 * 1024 * 1024
UNSENT_BYTES_MAX = 256 * 1024
"""The limit on bytes that wait to be sent to the reconciler.  Above it, the agent stops reading
from the nodes' supervisors (keepers), which then buffer their output themselves.
"""


def main() -> NoReturn:
    """Manage this machine's nodes for the reconciler, which is connected to standard input and
    output.
    """
    warm_up()
    enter_pod()
    Agent().serve()
    os._exit(0)


class Agent:
    """Serves the reconciler's requests on one machine.  A request of type X goes to the method
    `on_X`.

    Slow work is done in another process, usually one forked for that request.  Forking is too
    costly for the requests that come with every task.  Those are passed to a long-lived worker
    process, which calls `do_X`.
    """

    def __init__(self) -> None:
        self._loop = Loop()
        self._reconciler = LineConnection(self._loop, os.dup(0), os.dup(1), self._carry_out)
        self._reconciler.line_max = LINE_BYTES_MAX
        self._directories = NodeDirectories(None)
        self._gpus, self._presence = Ledger(), Presence()
        self._keepers: dict[str, LineConnection] = {}
        self._finishing: set[str] = set()
        """The names of the nodes whose jobs may run to their end without a reconciler.

        Their timeout for losing the reconciler (`orphan_after`) stays infinite, even after a
        hang-up.  With a finite timeout, a supervisor (keeper) from an earlier release would stop
        any job that has no time limit.
        """
        self._awaited: dict[LineConnection, Message] = {}
        """The requests that wait for a message from another process (a keeper or a child of the
        agent), keyed by the connection to that process.
        """
        self._idle_worker: LineConnection | None = None
        self._caches = Caches()
        self._after_hang_up: float | None = None
        self._directories_stay = 0.0
        """The seconds for which the nodes' directories on this host stay reserved after this agent
        exits, so that a reconciler has time to reconnect.
        """
        self._has_left = False
        """Whether the reconciler has announced that it is exiting."""
        self._pinged_at = 0.0
        self._timer: int | None = None
        self._tunnels = Tunnels(self._loop, self._reconciler, self._answer)
        self._loop.ticks.append(self._tick)

    def serve(self) -> None:
        """Handle requests until the connection closes or times out, or a stop signal arrives."""
        self._reconciler.send(b"\n")  # A login script may have left its line unfinished.
        self._loop.run_until(lambda: not self._reconciler.is_open or self._loop.stop_signal)
        has_hung_up = not (self._reconciler.is_open or self._reconciler.was_silent)
        if has_hung_up and self._after_hang_up is not None:
            limit = {"t": "orphan_after", "seconds": self._after_hang_up}
            self._send_to_keepers(limit, but=self._finishing)
        self._directories.leave(self._directories_stay)
        if self._has_left:
            self._caches.leave(self._directories)

    # -- the requests -----------------------------------------------------------------------------

    def on_begin(self, request: Message) -> Message:
        """Apply the reconciler's settings, and return the machine's root folder, boot id, address
        and aliases.
        """
        known = request.get("alias", ""), request.get("known", ())
        self._directories = NodeDirectories(request["state_dir"], *known)
        if request.get("shares_disk"):
            self._directories = shared = SharedDirectories(request["state_dir"])
            self._loop.ticks.append(shared.tick)
            if request.get("login_root"):
                shared.follow_login_host(request["login_root"], request["known"])
        default_root = (
            self._directories.root
        )  # The search also brings the host's record up to date.
        self._directories.root = request["root"] or default_root
        self._reconciler.silence = request["silence"]
        self._after_hang_up = self._directories_stay = request["after_hang_up"]
        if "patience" in request:
            self._presence.announce_reconciler(
                self._loop, request["patience"], lambda: self._answer({}, {"t": "ending"})
            )
        address = "".join(os.environ.get("SSH_CONNECTION", "").split()[2:3])
        facts = {"boot": boot_id(), "address": address, "aliases": self._directories.aliases()}
        return {"root": self._directories.root, **facts}

    def on_ping(self, _request: Message) -> Message:
        """Send an empty answer, to show that the connection works."""
        return {}

    def on_renew(self, request: Message) -> Message:
        """Postpone the rented machine's self-destruct timer.

        The reply says whether there is a timer, how long the machine has been powered off, and why
        its last shutdown failed.
        """
        self._timer = find_timer(self._timer)
        if self._timer is not None:
            renew(request["seconds"], request["limit"], request["spare"])
        return {
            "has_timer": self._timer is not None,
            "off": seconds_off(),
            "failure": last_failure(),
        }

    def on_release(self, request: Message) -> Message:
        """Make this rented machine destroy itself after the request's `seconds`, even if it was
        being kept for unfetched results.
        """
        hold_result(None)
        return self.on_renew({**request, "limit": request["seconds"], "spare": 0})

    def on_leave(self, request: Message) -> None:
        """Close the connection to the reconciler, which makes this agent exit.

        The nodes keep running for the request's `seconds`, so that a new reconciler can take them
        over.  If `seconds` is None, their current timeout applies.
        """
        self._after_hang_up = request["seconds"]
        if self._after_hang_up is not None:
            self._directories_stay, self._has_left = self._after_hang_up, True
        self._reconciler.close()
        # This shortens the machine's wait, so it must not apply while outputs are unfetched.
        if "patience" in request:
            folders = map(
                self._directories.folder,
                map(self._directories.user_of, self._directories.listing()),
            )
            if not any(map(owes_outputs, folders)):
                self._presence.wait_for_next(request["patience"])

    def on_list(self, _request: Message) -> Message:
        """Return the directories of all nodes on this machine, and the last recorded state of each
        node that is no longer alive.
        """
        directories = self._directories.listing()
        dead = (name for name, entry in directories.items() if not entry["alive"])
        ends = {name: self._directories.read(name, STATE_FILE) for name in dead}
        return {"places": directories, "ends": ends}

    def on_kept(self, _request: Message) -> Message:
        """Return the working folders that were kept because their outputs were not fetched."""
        return {"folders": self._directories.kept()}

    def on_claim(self, request: Message) -> Message:
        """Reserve a directory for a node, and return the number of the slot that the node occupies
        on this host.  The slot is None if the host is full.
        """
        asked = request["name"], request["tags"], request["slots"], request.get("takes")
        return {"slot": self._directories.claim(*asked)}

    def on_enter(self, request: Message) -> None:
        """Create the directory of the next task on a reused machine, in a worker process."""
        self._in_worker(request)

    def do_enter(self, request: Message) -> Message:
        """Create the directory of the task that runs next on a reused machine."""
        with self._directories.in_use(request["name"]):
            begin_turn(self._directories.folder(request["name"]))
        return {}

    def on_drop(self, request: Message) -> Message:
        """Remove the placeholder directory that reserved room on this host for a
        restarting node.
        """
        self._directories.drop(request["name"])
        return {}

    def on_gpus(self, request: Message) -> None:
        """Report the machine's GPUs and which nodes hold them."""
        self._in_child(request, lambda: {**self._gpus.survey()})

    def on_usage(self, request: Message) -> None:
        """Report the CPU, memory and GPU usage of the named nodes."""

        def in_child() -> Message:
            folders = map(self._directories.folder, request["names"])
            pids = {folder: read_record(folder, STATE_FILE).get("pids", {}) for folder in folders}
            keepers = {folder: node_pids.get("keeper") for folder, node_pids in pids.items()}
            return measure(keepers, request["gpu_seconds"], is_alone=request["is_alone"])

        self._in_child(request, in_child)

    def on_take_gpus(self, request: Message) -> Message:
        """Try to claim the requested GPUs for a node, and report whether that succeeded.

        `request["claim"]["home"]` is the name of the node's directory.
        """
        claim = request["claim"]
        claim["home"] = self._directories.folder(claim["home"])
        return {"is_taken": self._gpus.take(claim, request["uuids"])}

    def on_lend_gpus(self, request: Message) -> Message:
        """Withdraw an idle node's claims on the GPUs, so that other nodes can use them."""
        self._gpus.lend(request["key"], request["uuids"])
        return {}

    def on_queue_for_gpus(self, request: Message) -> Message:
        """Reserve the requested GPUs for a waiting group of nodes, so that the group gets them as
        soon as they are free.
        """
        self._gpus.queue(request["turn"], request["uuids"])
        return {}

    def on_let_go_gpus(self, request: Message) -> Message:
        """Release the locks with which this agent reserves GPUs under `request["key"]`.  See
        `Ledger.let_go`.
        """
        self._gpus.let_go(request["key"])
        return {}

    def on_attach(self, request: Message) -> Message | None:
        """Connect the reconciler to a node's supervisor process, if there is one, and reply with
        the node's saved state.

        The reconciler may describe a command that it wants to start, in `request["life"]`.  The
        reply's "verdict" (see `life.decide`) is then one of:

        - "start": go ahead.
        - "attach": the command is already running.
        - "wait": ask again, because a supervisor is just starting or exiting.
        - A dict: the command has already ended, and this says how.
        """
        name = request["name"]
        directories = self._directories
        life = request.get("life")
        folder = directories.folder(name)
        verdict, has_ended = None, False
        is_busy = life is not None and (is_starting(folder) or directories.has_keeper(name))
        keeper, start = directories.connect(name), directories.read(name, START_FILE)
        with keeper or nullcontext():
            fits = start.get("digest") in {None, request["digest"]}
            if life is not None:
                fence(folder, request["fence"])
                decision = decide(folder, life["number"], life["digest"], runs=keeper is not None)
                verdict = "wait" if is_busy and keeper is None else decision
                fits = verdict == "attach"
                if isinstance(verdict, dict) and verdict["cause"] != "outdated":
                    record = read_life(folder)
                    has_ended = record is not None and record["number"] == verdict["life"]
            is_known = start.get("protocol", 1) <= request["protocol"]
            # The reports of another command would show the node as ready.
            if keeper is not None and fits and is_known:
                with suppress(OSError):  # The directory then outlasts its keeper, for a restart.
                    directories.hold(name)
                finishes = request.get("hold") == FOREVER
                if finishes:
                    self._finishing.add(name)
                else:
                    self._finishing.discard(name)
                seconds = FOREVER if finishes else request["orphan_after"]
                limit = {"t": "orphan_after", "seconds": seconds}
                hold = {"t": "hold", "seconds": request.get("hold", 0)}
                relay = self._relay(name, keeper.detach(), request["key"])
                relay.send(encoded(request["hello"]) + encoded(limit) + encoded(hold))
        answer = {
            "runs": keeper is not None,
            "fits": fits,
            "start": start,
            "verdict": verdict,
            "state": directories.read(name, STATE_FILE),
            "has_lived": directories.has_lived(name),
            "code": delivered(folder),
            "inputs": delivered(folder, INPUTS),
            "gpus": uuids_in(directories.folder(machine_of(name))),
            "age": directories.age(name),
            "stop_in": stop_in(folder),
            "slot": directories.held_slot(machine_of(name)),
        }
        if not has_ended:
            return answer
        self._reconciler.send(encoded({"node": name, "key": request["key"], **BACKLOG}))
        self._answer_behind_unread(request, request["hello"]["position"], answer)
        return None

    def on_start(self, request: Message) -> None:
        """Start the process that supervises a node's command (its keeper).

        The request is answered only once that process is reachable, so a later stop cannot miss it.
        """
        name, spec = request["name"], prepare_keeper(self._directories, request)
        keeper = self._relay(name, fork(keeper_main)[1], request["start"]["key"])
        self._awaited[keeper] = request
        keeper.send(encoded(spec) + encoded(request["hello"]))

    def on_make_root(self, _request: Message) -> Message:
        """Create the folder of the node directories, by which a job knows the login host's disk.

        The answer has the `refusal` of a foreign folder.
        """
        with suppress(OSError):  # The machines may have a disk of their own.
            self._directories.make_root()
        return {"refusal": self._directories.refusal()}

    def on_check_root(self, _request: Message) -> Message:
        """Answer as `on_make_root` does, but create no folder."""
        return {"refusal": self._directories.refusal()}

    def on_prepare_start(self, request: Message) -> None:
        """Create the directory of a node that still waits in a scheduler's queue, in a worker
        process.
        """
        self._in_worker(request)

    def do_prepare_start(self, request: Message) -> Message:
        """Create the directory of a node that still waits in a scheduler's queue, and return which
        versions of the code and inputs are already there.

        This runs on the cluster's login host.
        """
        name, folder = request["name"], self._directories.folder(request["name"])
        if has_begun(folder):
            return {"has_begun": True}
        prepare(self._directories, name, request["tags"])
        return {"has_begun": False, "code": delivered(folder), "inputs": delivered(folder, INPUTS)}

    def on_store_start(self, request: Message) -> None:
        """Store a queued node's start request on the shared disk, in a worker process."""
        self._in_worker(request)

    def do_store_start(self, request: Message) -> Message:
        """Save a node's start request on the cluster's shared disk, where its queued job will find
        it when the scheduler runs the job.
        """
        start = encoded({**request["request"], "root": self._directories.root})
        store(self._directories.folder(request["name"]), a2b_base64(request["program"]) + start)
        return {}

    def on_withdraw(self, request: Message) -> None:
        """Cancel the start request that was stored on the shared disk for a queued node.

        This runs on the cluster's login host.  See `stored_start.withdraw`.
        """
        folder = self._directories.folder(request["name"])
        self._in_child(request, lambda: withdraw(folder, request["life"]))

    def on_bypass(self, request: Message) -> None:
        """Withdraw the start request that was saved on the shared disk while a node was queued.
        The reply's "was_stored" says whether it was still there.

        The reconciler sends this to the cluster's login host once it can reach the node's machine
        directly.
        """
        folder = self._directories.folder(request["name"])
        self._in_child(request, lambda: {"was_stored": bypass(folder)})

    def on_all_at_start(self, request: Message) -> Message:
        """Tell a node, through a marker file, that all nodes that must start together with it (its
        gang) are ready.
        """
        folder = self._directories.folder(request["name"])
        return {"is_told": replace_file(f"{folder}/{ALL_AT_START}.{request['life']}", b"")}

    def on_exit(self, request: Message) -> Message:
        """Make the scheduler's job or pod exit with `code` as soon as this agent has exited."""
        self._presence.give_back(0.0, request["code"])
        return {"exits": bool(Presence.address)}

    def on_stop_in(self, request: Message) -> Message:
        """Schedule the node's command to stop in `seconds`, before its machine's wall time ends."""
        folder = self._directories.folder(request["name"])
        return {"is_planned": plan_stop(folder, request["seconds"])}

    def on_outcome(self, request: Message) -> None:
        """Report how a node ended, from the records that its machine left on the shared disk."""
        name, outputs = request["name"], request["outputs"]
        folder = self._directories.folder(name)
        self._in_child(
            request, lambda: corrected(folder, outcome(self._directories, name, outputs))
        )

    def on_ends(self, request: Message) -> None:
        """Report how the commands of the named nodes ended, as recorded on the shared disk."""
        names = request["names"]
        self._in_child(request, lambda: {"ends": recorded_ends(self._directories, names)})

    def on_mark_shared(self, request: Message) -> None:
        """Write a marker file to show that the node's folder is on a disk shared with the cluster's
        login host.  This runs on the login host.
        """
        path = os.path.join(self._directories.folder(request["name"]), SHARED_FILE)
        self._in_child(request, lambda: {"is_marked": replace_file(path, b"")})

    def on_last_output(self, request: Message) -> None:
        """Report a node's output after line `position`, read from the shared disk."""
        name, position = request["name"], request["position"]
        self._in_child(request, lambda: last_output(self._directories, name, position))

    def on_survey(self, request: Message) -> None:
        """Report the node directories on the shared disk."""
        self._in_child(request, lambda: {"places": survey(self._directories)})

    def on_use_workdir(self, request: Message) -> None:
        """Prepare the node to run in the user's existing folder (`workdir`), in a worker
        process.
        """
        self._in_worker(request)

    def do_use_workdir(self, request: Message) -> Message:
        """Prepare the node to run in the existing folder that `workdir` names."""
        folder = self._directories.folder(request["name"])
        use_workdir(folder, request["workdir"], request["in_place"])
        return {}

    def on_prepare_restore(self, request: Message) -> None:
        """Find the sent files that an earlier try has spoiled, in a worker process."""
        self._in_worker(request)

    def do_prepare_restore(self, request: Message) -> Message:
        """Return the paths of the sent files that the node needs again."""
        folder = self._directories.folder(request["name"])
        work = self._directories.work(request["name"])
        guard = FileGuard(**inflated(request["guard"]))
        return {"paths": deflated(prepare_restore(folder, work, guard))}

    def on_check_workdir(self, request: Message) -> None:
        """Check, without a node, that jobs could run in the folder that `workdir` names."""

        def in_child() -> Message:
            check_workdir(os.path.expanduser(request["workdir"]), request["inodes"])
            return {}

        self._in_child(request, in_child)

    def on_hold_cache(self, request: Message) -> Message:
        """Protect a run's upload cache from removal for as long as this agent runs."""
        self._caches.hold(self._directories, request["cache"])
        return {}

    def on_share_code(self, request: Message) -> None:
        """Create the folder on the login host's disk through which a run's nodes share
        their code."""
        self._in_child(request, partial(share, self._directories.root, request["run"]))

    def on_drop_code(self, request: Message) -> None:
        """Delete uploaded project code that no run needs any more from the cluster's shared
        disk.
        """

        def in_child() -> None:
            runs = {run_of(directory["tags"]) for directory in survey(self._directories).values()}
            drop(self._directories.root, request["run"], runs)

        self._in_child(request, in_child)

    def on_upload(self, request: Message) -> None:
        """Receive a small upload whose data is contained in the request."""
        self._in_child(request, Upload(self._directories, request).take_inline)

    def on_receive(self, request: Message) -> NoReturn:
        """Use this connection to receive one upload, then exit.

        The idle timeout is short: if the connection breaks, a retry of the upload is blocked until
        this process has exited.
        """
        self._directories.root = request["root"]
        serve_bulk(
            {"silence": request["silence"] / 4}, Upload(self._directories, request).take_from
        )

    def on_stop(self, request: Message) -> None:
        """Stop all processes of the node.

        A start request that arrives late could undo the stop.  To prevent that, start requests are
        numbered, and the optional `request["fence"]` is the highest number to refuse from now on.

        If that number is given, the reply also says how the command ended.  If it cannot be saved
        to disk, the reply has the error under "fault".
        """
        folder = self._directories.folder(request["name"])
        if "fence" in request:
            if not request["is_shared"]:  # A rented machine has no folder before its first start.
                os.makedirs(self._directories.root, 0o700, exist_ok=True)
                os.makedirs(folder, 0o700, exist_ok=True)
            try:
                fence(folder, request["fence"])
            except OSError as error:
                if request["is_shared"]:  # On a shared host, retrying costs no rent.
                    raise
                request = {**request, "fault": f"{folder} cannot be written: {error.strerror}"}
        self._in_worker(self._begin_stop(request))

    def do_stop(self, request: Message) -> Message:
        """Finish stopping the node, and wait until its processes have exited.

        The reply says how the node's command ended only if `request` has the key "fence".
        """
        self._finish_stop(request)
        folder = self._directories.folder(request["name"])
        return {"end": end_of(folder), "fault": request.get("fault")} if "fence" in request else {}

    def on_remove(self, request: Message) -> None:
        """Stop the node and remove its directory.  If the removal fails, the answer has the error
        message under the key `left`.
        """
        request = self._begin_stop(request)
        self._directories.release(request["name"])
        self._directories.release(self._directories.user_of(request["name"]))
        self._presence.keep_outputs(0)
        self._in_worker(request)

    def do_remove(self, request: Message) -> Message:
        """Wait until the node has stopped, and remove its directory.  The reply says which files
        were kept or lost.
        """
        self._finish_stop(request)
        return {**self._remove(request), "has_notice": os.path.exists(NOTICE)}

    def on_clear(self, request: Message) -> None:
        """Remove a node's directory after its Slurm job or pod has ended.  No process is
        signalled.
        """
        self._in_child(request, lambda: self._remove(request))

    def on_fetched(self, request: Message) -> Message:
        """Record that the node's outputs were fetched, so that its directory can be removed
        safely."""
        note_fetched(self._directories.folder(request["name"]), request["paths"])
        self._presence.keep_outputs(0)
        return {}

    def on_amend(self, request: Message) -> Message:
        """Apply the user's new `outputs` and `fetch_timeout` settings to a node that has already
        started.

        If the node has outputs to fetch, or may still produce some, its Slurm job or pod is told to
        stay up for an extra `fetch_timeout`.  That is undone if the command ends without any.
        """
        name = request["name"]
        outputs = request["outputs"]
        directories = self._directories
        folder = directories.folder(name)
        if note_amended(folder, outputs):
            is_shared = os.path.exists(os.path.join(folder, SHARED_FILE))
            may_hold = directories.has_keeper(name) or (
                not is_shared and has_unfetched(folder, directories.work(name))
            )
            self._presence.keep_outputs(request["fetch_timeout"] if outputs and may_hold else 0)
        return {}

    def on_unread(self, request: Message) -> None:
        """Send the saved output of a node that ended while no reconciler was attached."""
        self._answer_behind_unread(request, 0, {})

    def on_strays(self, request: Message) -> None:
        """List the files that the command created but that `outputs` does not cover, in a worker
        process.
        """
        self._in_worker(request)

    def do_strays(self, request: Message) -> Message:
        """List the files that a job wrote but that will not be downloaded, if its `outputs` setting
        is missing or looks mistyped.
        """
        name = request["name"]
        folder, work = self._directories.folder(name), self._directories.work(name)
        return {"files": strays(folder, work, is_full=request.get("is_full", False))}

    def on_size(self, request: Message) -> None:
        """Report how many bytes a fetch of the requested outputs would transfer now."""
        name = request["name"]
        folder, work = self._directories.folder(name), self._directories.work(name)

        def in_child() -> Message:
            entries = own_outputs(folder, work, request["outputs"]).entries
            return {"bytes": sum(entry.size - entry.holes for entry in entries)}

        self._in_child(request, in_child)

    def on_tunnel(self, request: Message) -> None:
        """Open, read, write or close the data channel of an `exec`, `cp` or `port-forward` session.
        See `exec/tunnels.py`.
        """
        self._tunnels.take(request)

    def on_send(self, request: Message) -> NoReturn:
        """Use this connection to send the node's outputs, then exit."""
        self._directories.root, name = request["root"], request["name"]
        folder, work = self._directories.folder(name), self._directories.work(name)
        serve_bulk(request, partial(send_outputs, folder, work, request))

    def on_small_outputs(self, request: Message) -> None:
        """Reply with the contents of the node's output files, if they are small enough to need no
        separate download.  A worker process does the work.
        """
        self._in_worker(request)

    def do_small_outputs(self, request: Message) -> Message:
        """Return the contents of the node's output files, if they are small enough to fit in one
        reply.
        """
        name = request["name"]
        folder, work = self._directories.folder(name), self._directories.work(name)
        return small_outputs(folder, work, request)

    def on_live(self, request: Message) -> None:
        """List or read a running job's summary files, in a worker process."""
        for earlier in self._awaited.values():  # On a hanging disk, workers would pile up.
            if earlier.get("t") == "live" and earlier["name"] == request["name"]:
                raise OSError("its disk does not answer")
        self._in_worker(request)

    def do_live(self, request: Message) -> Message:
        """List or read a running job's summary files."""
        name = request["name"]
        workdir = workdir_of(self._directories.folder(name))
        return answer_live(workdir or self._directories.work(name), request)

    def on_checkpoints(self, request: Message) -> None:
        """Reply with a value that changes whenever the node's command saves a checkpoint."""
        name, asked = request["name"], (request["paths"], request["life"])
        folder, work = self._directories.folder(name), self._directories.work(name)
        self._in_child(request, lambda: {"mark": probe(folder, work, *asked)})

    def on_send_checkpoints(self, request: Message) -> NoReturn:
        """Use this connection to send the running command's checkpoints, then exit."""
        self._directories.root, name = request["root"], request["name"]
        folder, work = self._directories.folder(name), self._directories.work(name)

        def goes_on() -> bool:
            return runs(folder, request["life"]) and self._directories.has_keeper(name)

        serve_bulk(request, partial(send_checkpoints, folder, work, request, goes_on))

    def on_sync(self, request: Message) -> NoReturn:
        """Serve one `cp` to or from the node over this connection, then exit the process.

        Uploads get a shorter idle timeout, because a stalled upload blocks its own retry.
        """

        def work(peer: BulkPeer) -> None:
            os.chdir(workdir_of(os.path.dirname(request["work"])) or request["work"])
            path = in_node(bytes.fromhex(request["path"]), request["home"])
            serve(path, request, peer.pieces(), peer.send_section)

        serve_bulk({"silence": request["silence"] / (4 if request["name"] else 1)}, work)

    # -- helpers ----------------------------------------------------------------------------------

    def _answer_behind_unread(self, request: Message, heard: int, answer: Message) -> None:
        """Reply to `request` with `answer`, but first send the lines of the node's output that the
        reconciler has missed.

        The reconciler already has the first `heard` lines.  This returns at once, and the event
        loop sends the rest piece by piece.
        """
        reports = unread_output(self._directories.folder(request["name"]), heard)

        def send_next(_now: float) -> float:
            if len(self._reconciler.unsent) > UNSENT_BYTES_MAX:
                return NEVER
            if (report := next(reports, None)) is None:
                self._loop.ticks.remove(send_next)
                self._answer(request, answer)
            else:
                self._reconciler.send(
                    encoded({"node": request["name"], "key": request["key"], **report})
                )
            return 0.0

        self._loop.ticks.append(send_next)

    def _remove(self, request: Message) -> Message:
        name, directories = request["name"], self._directories
        stays = request.get("is_shared", True) or isinstance(directories, SharedDirectories)
        try:
            if request.get("fetched"):
                note_fetched(directories.folder(directories.user_of(name)), request["fetched"])
            if name == machine_of(name):
                return directories.remove(name, keep=stays)
            answer = directories.remove_task_directory(name, keep=stays)
            hold_result(None)
            return answer
        except OSError as error:
            if name != machine_of(name):
                return {"left": str(error)}
            cause = error.strerror or error
            return {"left": f"{directories.folder(name)} cannot be removed: {cause}"}

    def _begin_stop(self, request: Message) -> Message:
        """Send a stop message to the node's supervisor process, without waiting for the node to
        stop.  The message goes over an open connection, so it arrives even if the node's folder was
        deleted.

        To wait for the stop, pass the result to `_finish_stop`.
        """
        name, seconds = self._directories.user_of(request["name"]), request.get("stop_time", 0)
        if (keeper := self._keepers.get(name)) is not None:
            keeper.send(encoded({"t": "stop"}))
        pids = self._tunnels.end(name) if request["t"] == "remove" else []
        return {**request, "begun": (name, seconds, keeper is not None, pids)}

    def _finish_stop(self, request: Message) -> None:
        """End the node's exec sessions and processes, and block until they have exited."""
        name, seconds, has_term, pids = request["begun"]
        end_commands(self._directories.folder(name), is_removed=request["t"] == "remove")
        await_ends(pids)
        self._directories.stop(name, seconds, has_term=has_term)

    def _carry_out(self, _connection: LineConnection, request: Message) -> None:
        if time.monotonic() > self._pinged_at + self._reconciler.silence / 10:
            self._pinged_at = time.monotonic()
            self._send_to_keepers({"t": "ping"})
        try:
            answer = getattr(self, f"on_{request['t']}")(request)
        except (OSError, ImportError) as error:
            answer = {"error": str(error)}
        if answer is not None:
            self._answer(request, answer)

    def _answer(self, request: Message | None, answer: Message) -> None:
        if request is not None:
            self._reconciler.send(encoded({"id": request.get("id"), **answer}))

    def _send_to_keepers(self, message: Message, but: Container[str] = ()) -> None:
        for name, keeper in self._keepers.items():
            if name not in but:
                keeper.send(encoded(message))

    def _connect(
        self, end: int, handle: Callable[[LineConnection, Message], None]
    ) -> LineConnection:
        connection = LineConnection(self._loop, end, end, handle)
        connection.silence, connection.line_max = NEVER, LINE_BYTES_MAX
        return connection

    def _relay(self, name: str, descriptor: int, key: str) -> LineConnection:
        """Forward the messages of a node's supervisor (keeper) from `descriptor` to the reconciler.

        Each message is tagged with `key`, which identifies this start of the command, so that a
        late message is not attributed to the next start.
        """

        def pass_on(keeper: LineConnection, report: Message) -> None:
            self._answer(self._awaited.pop(keeper, None), {})
            self._reconciler.send(encoded({"node": name, "key": key, **report}))

        if name in self._keepers:
            self._keepers[name].close()
        self._keepers[name] = self._connect(descriptor, pass_on)
        return self._keepers[name]

    def _in_child(self, request: Message, work: Callable[[], Message | None]) -> None:
        """Run `work` in a new child process, and answer the request with its result."""

        def child() -> None:
            close_inherited()
            os.write(1, encoded(work() or {}))

        def done(connection: LineConnection, answer: Message) -> None:
            self._answer(self._awaited.pop(connection, None), answer)

        self._awaited[self._connect(fork(child)[1], done)] = request

    def _in_worker(self, request: Message) -> None:
        """Hand the request to a worker process.  If no worker is idle, a new one is started."""

        def work() -> None:
            close_inherited()
            with open(0, "rb") as lines:
                for next_request in map(json.loads, lines):
                    os.write(1, encoded(getattr(self, f"do_{next_request['t']}")(next_request)))

        def done(worker: LineConnection, answer: Message) -> None:
            self._answer(self._awaited.pop(worker, None), answer)
            if self._idle_worker is None and "error" not in answer:  # A worker exits on error.
                self._idle_worker = worker
            else:
                worker.close()

        worker, self._idle_worker = self._idle_worker, None
        if worker is None or not worker.is_open:
            worker = self._connect(fork(work)[1], done)
        self._awaited[worker] = request
        worker.send(encoded(request))

    def _tick(self, _now: float) -> float:
        with suppress(ChildProcessError):
            while pid := os.waitpid(-1, os.WNOHANG)[0]:
                self._tunnels.collected(pid)
        for ended in [connection for connection in self._awaited if not connection.is_open]:
            self._answer(self._awaited.pop(ended), {"error": "a process ended without an answer"})
        for name, keeper in list(self._keepers.items()):
            if keeper.is_open:
                keeper.pause(len(self._reconciler.unsent) > UNSENT_BYTES_MAX)
            else:
                del self._keepers[name]
                self._reconciler.send(encoded({"node": name, "t": "closed"}))
        return NEVER

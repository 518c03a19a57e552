"""Serves all nodes of a machine over one connection, because sshd allows only ten sessions on one.

The agent lives as long as that connection.  It claims node directories, starts keepers, and passes
their reports on.  Keepers outlive it, and the next agent attaches to them.  See `node/protocol.py`.

Large outputs, uploads and copies do not use this connection: an agent on another connection gets
`send`, `send_checkpoints`, `receive` or `sync` as its only request.

Closing an SSH channel does not stop a process that has no terminal, so the agent ends when its
standard input does.
"""

from __future__ import annotations

import errno
import json
import os
import time
import zlib
from binascii import a2b_base64
from contextlib import nullcontext, suppress
from functools import partial

from cluster_reconciler.executors.node.agent.bulk import BulkPeer, run_transfer_and_exit
from cluster_reconciler.executors.node.agent.caches import (
    UploadCacheLocks,
    cache_name_from_tags,
    cache_path,
    evict_kept_caches,
    limit_retention,
)
from cluster_reconciler.executors.node.agent.early_release import release_early
from cluster_reconciler.executors.node.agent.recycling import (
    cache_name_of_node,
    offer_outputs,
    recycle_files,
)
from cluster_reconciler.executors.node.agent.send import pack_outputs_if_small, serve_download
from cluster_reconciler.executors.node.agent.send_checkpoints import send_checkpoints
from cluster_reconciler.executors.node.agent.stored_start import (
    bypass_stored_start,
    correct_queued_outcome,
    create_queued_directory,
    has_left_scheduler_queue,
    is_starting_by_itself,
    prepare_keeper,
    store_start_request,
    take_over_start,
    withdraw,
)
from cluster_reconciler.executors.node.agent.uploads import Upload
from cluster_reconciler.executors.node.agent.usage import measure_node_usage
from cluster_reconciler.executors.node.checkpoints import fingerprint_checkpoints, is_life_running
from cluster_reconciler.executors.node.directories import START_FILE, NodeDirectories
from cluster_reconciler.executors.node.exec.records import stop_exec_commands
from cluster_reconciler.executors.node.exec.tunnels import Tunnels, wait_for_exits
from cluster_reconciler.executors.node.files import (
    STRAYS_MAX,
    files_outside_outputs,
    has_unfetched_results,
    is_fetch_pending,
    list_outputs_of_node,
    mark_outputs_fetched,
    record_changed_outputs,
    undeclared_result_files,
    unlisted_files,
)
from cluster_reconciler.executors.node.gpus.ledger import GpuLedger, assigned_gpu_uuids
from cluster_reconciler.executors.node.keeper.connections import BACKLOG, LineConnection
from cluster_reconciler.executors.node.keeper.gang import ALL_AT_START
from cluster_reconciler.executors.node.keeper.life import (
    STATE_FILE,
    block_starts_up_to,
    decide_start,
    read_end_record,
    read_life_record,
    unread_output,
)
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, try_write_atomically
from cluster_reconciler.executors.node.keeper.main import fork_with_socket, warm_up
from cluster_reconciler.executors.node.keeper.main import main as keeper_main
from cluster_reconciler.executors.node.keeper.pod import set_up_pod_environment
from cluster_reconciler.executors.node.keeper.presence import SHARED_FILE, MachineKeepAlive
from cluster_reconciler.executors.node.keeper.steps import is_in_pod
from cluster_reconciler.executors.node.keeper.timer import (
    find_self_destruct_pid,
    last_shutdown_error,
    protect_unfetched_results,
    renew_self_destruct_timer,
    seconds_powered_off,
)
from cluster_reconciler.executors.node.keeper.wall_time import (
    NOTICE,
    schedule_wall_time_stop,
    seconds_until_stop,
)
from cluster_reconciler.executors.node.live import answer_metric_file_request
from cluster_reconciler.executors.node.loop import FOREVER, NEVER, Loop
from cluster_reconciler.executors.node.machine import (
    boot_id,
    close_inherited_descriptors,
    names_in,
    read_json_object,
    workdir_of,
)
from cluster_reconciler.executors.node.process_limit import tightest_process_limit
from cluster_reconciler.executors.node.shared_directories import (
    SharedDirectories,
    list_tags_and_idle_times,
    read_outcome,
    read_saved_output,
    recorded_ends,
)
from cluster_reconciler.executors.node.spoiled import (
    InputRestoreRules,
    compress_json,
    decompress_json,
    prepare_input_restore,
)
from cluster_reconciler.executors.node.sync import decode_node_path, serve_copy_request
from cluster_reconciler.executors.node.task_directories import begin_task, machine_folder_of_task
from cluster_reconciler.executors.node.trees.cache import SPARES_MAX
from cluster_reconciler.executors.node.trees.delivery import INPUTS, delivered_version
from cluster_reconciler.executors.node.trees.listing import unpack_entries
from cluster_reconciler.executors.node.trees.renewal import (
    RenewalScope,
    plan_renewal,
    unfinished_renewal,
)
from cluster_reconciler.executors.node.trees.shared_code import (
    create_shared_code_folder,
    remove_shared_code,
)
from cluster_reconciler.executors.node.trees.spares import OUTPUT, SPARES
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
    set_up_pod_environment()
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
        self._reconciler = LineConnection(self._loop, os.dup(0), os.dup(1), self._handle_request)
        self._reconciler.line_max = LINE_BYTES_MAX
        self._directories = NodeDirectories(None)
        self._gpus, self._presence = GpuLedger(), MachineKeepAlive()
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
        self._caches = UploadCacheLocks()
        self._uploads: dict[str, LineConnection] = {}
        """The connections to the processes that receive small uploads, by node directory."""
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
        self._loop.ticks.append(self._poll_child_processes)

    def serve(self) -> None:
        """Handle requests until the connection closes or times out, or a stop signal arrives."""
        # Begin on a new line, since a login script may have printed text without a newline.
        self._reconciler.send(b"\n")
        self._loop.run_until(lambda: not self._reconciler.is_open or self._loop.stop_signal)
        has_hung_up = not (self._reconciler.is_open or self._reconciler.was_silent)
        if has_hung_up and self._after_hang_up is not None:
            limit = {"t": "orphan_after", "seconds": self._after_hang_up}
            self._send_to_keepers(limit, but=self._finishing)
        self._directories.reserve_after_exit(self._directories_stay)
        if self._has_left:
            self._caches.release_and_clean_up(self._directories)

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
                shared.adopt_login_host_root(request["login_root"], request["known"])
        # Evaluate the `root` property even if the request names another root.  Evaluating it
        # updates `host.json`, which records the host that owns the folder.
        default_root = self._directories.root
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
        self._timer = find_self_destruct_pid(self._timer)
        if self._timer is not None:
            hold = request.get("hold", 0.0)
            renew_self_destruct_timer(
                request["seconds"],
                request["limit"],
                request["spare"],
                job_limit=request.get("job_limit"),
                hold=hold if hold and self._awaits_fetch(request["name"]) else 0.0,
            )
        return {
            "has_timer": self._timer is not None,
            "off": seconds_powered_off(),
            "failure": last_shutdown_error(),
        }

    def _awaits_fetch(self, name: str) -> bool:
        """Return whether the command of node `name` has ended and left unfetched results."""
        directories = self._directories
        name = directories.current_task_directory(name)
        return not directories.has_keeper(name) and has_unfetched_results(
            directories.folder(name), directories.working_folder(name)
        )

    def on_release(self, request: Message) -> Message:
        """Make this rented machine destroy itself after the request's `seconds`, even if it was
        being kept for unfetched results.
        """
        protect_unfetched_results(None)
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
        # Shorten how long this Slurm job or pod waits for the next reconciler, to `patience`
        # seconds.  Keep the current timeout if outputs remain to be fetched.
        if "patience" in request:
            folders = map(
                self._directories.folder,
                map(self._directories.current_task_directory, self._directories.listing()),
            )
            if not any(map(is_fetch_pending, folders)):
                self._presence.set_reconnect_timeout(request["patience"])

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
        return {"folders": self._directories.kept_folders()}

    def on_claim(self, request: Message) -> Message:
        """Reserve a directory for a node, and return the number of the slot that the node occupies
        on this host.  The slot is None if the host is full.
        """
        asked = request["name"], request["tags"], request["slots"], request.get("takes")
        try:
            return {"slot": self._directories.claim(*asked)}
        except OSError as error:
            is_full = error.errno in {errno.ENOSPC, errno.EDQUOT}
            if not (is_full and evict_kept_caches(self._directories)):
                raise
        return {"slot": self._directories.claim(*asked)}

    def on_release_slot(self, request: Message) -> None:
        """Free an ended job's slot and GPUs before its download, in a worker process."""
        self._run_in_worker(request)

    def do_release_slot(self, request: Message) -> Message:
        """Report the result of `release_early`."""
        return {"release": release_early(self._directories, request["name"], request["paths"])}

    def on_enter(self, request: Message) -> None:
        """Create the directory of the next task on a reused machine, in a worker process."""
        self._run_in_worker(request)

    def do_enter(self, request: Message) -> Message:
        """Create the directory of the task that runs next on a reused machine."""
        with self._directories.lock_files(request["name"]):
            begin_task(self._directories.folder(request["name"]))
        return {}

    def on_drop(self, request: Message) -> Message:
        """Remove the placeholder directory that reserved a slot on this host for a
        restarting node.
        """
        self._directories.drop_placeholder(request["name"])
        return {}

    def on_gpus(self, request: Message) -> None:
        """Report the machine's GPUs and which nodes hold them."""
        self._run_in_child(request, lambda: {**self._gpus.survey()})

    def on_usage(self, request: Message) -> None:
        """Report the CPU, memory and GPU usage of the named nodes."""

        def measure_usage() -> Message:
            folders = map(self._directories.folder, request["names"])
            pids = {
                folder: read_json_object(folder, STATE_FILE).get("pids", {}) for folder in folders
            }
            keepers = {folder: node_pids.get("keeper") for folder, node_pids in pids.items()}
            return measure_node_usage(keepers, request["gpu_seconds"], is_alone=request["is_alone"])

        self._run_in_child(request, measure_usage)

    def on_take_gpus(self, request: Message) -> Message:
        """Try to claim the requested GPUs for a node, and report whether that succeeded.

        `request["claim"]["home"]` is the name of the node's directory.
        """
        claim = request["claim"]
        claim["home"] = self._directories.folder(claim["home"])
        return {"is_taken": self._gpus.claim_gpus(claim, request["uuids"])}

    def on_lend_gpus(self, request: Message) -> Message:
        """Withdraw an idle node's claims on the GPUs, so that other nodes can use them."""
        self._gpus.release_gpus(request["key"], request["uuids"])
        return {}

    def on_queue_for_gpus(self, request: Message) -> Message:
        """Reserve the requested GPUs for a waiting group of nodes, so that the group gets them as
        soon as they are free.
        """
        self._gpus.reserve_gpus(request["turn"], request["uuids"])
        return {}

    def on_let_go_gpus(self, request: Message) -> None:
        """Release the locks with which this agent reserves GPUs under `request["key"]`.  See
        `GpuLedger.release_locks`.
        """
        self._gpus.release_locks(request["key"])

    def on_attach(self, request: Message) -> Message | None:
        """Connect the reconciler to a node's supervisor process, if there is one, and reply with
        the node's saved state.

        The reconciler may describe a command that it wants to start, in `request["life"]`.  The
        reply's "verdict" (see `life.decide_start`) is then one of:

        - "start": go ahead.
        - "attach": the command is already running.
        - "wait": ask again, because a supervisor is just starting or exiting.
        - A dict: the command has already ended, and this says how.

        If the command has ended, the output that the reconciler has missed precedes the reply.
        """
        name = request["name"]
        directories = self._directories
        life = request.get("life")
        folder = directories.folder(name)
        verdict, has_ended = None, False
        was_stored = life is not None and take_over_start(folder)
        is_busy = life is not None and (
            is_starting_by_itself(folder) or directories.has_keeper(name)
        )
        keeper, start = directories.connect(name), directories.read(name, START_FILE)
        with keeper or nullcontext():
            fits = start.get("digest") in {None, request["digest"]}
            if life is not None:
                block_starts_up_to(folder, request["fence"])
                decision = decide_start(
                    folder, life["number"], life["digest"], runs=keeper is not None
                )
                verdict = "wait" if is_busy and keeper is None else decision
                fits = verdict == "attach"
                if isinstance(verdict, dict) and verdict["cause"] != "outdated":
                    record = read_life_record(folder)
                    has_ended = record is not None and record["number"] == verdict["life"]
            elif keeper is None:
                # Send a service's saved output only to the session that started or followed the
                # service.  For any other session, that output belongs to an earlier command.
                has_ended = bool(request.get("was_heard")) or start.get("key") == request["key"]
            is_known = start.get("protocol", 1) <= request["protocol"]
            # Attach to the keeper only if it runs the requested command.  The reports of a
            # different command would wrongly make the node look ready.
            if keeper is not None and fits and is_known:
                # Hold the directory, so that it stays reserved for a restart after the keeper
                # exits.
                with suppress(OSError):
                    directories.hold(name)
                finishes = request.get("hold") == FOREVER
                if finishes:
                    self._finishing.add(name)
                else:
                    self._finishing.discard(name)
                seconds = FOREVER if finishes else request["orphan_after"]
                hold = {"t": "hold", "seconds": request.get("hold", 0)}
                # A keeper of 0.11.0 or earlier would keep its pod for ever if it were told to
                # finish.  Give it a plain timeout instead.
                if finishes and is_in_pod() and not start.get("knows_alone_max"):
                    seconds, hold["seconds"] = request.get("job_limit") or FOREVER, 0
                limit = {"t": "orphan_after", "seconds": seconds}
                relay = self._forward_keeper_reports(name, keeper.detach(), request["key"])
                relay.send(
                    encode_json_line(request["hello"])
                    + encode_json_line(limit)
                    + encode_json_line(hold)
                )
        answer = {
            "runs": keeper is not None,
            "fits": fits,
            "start": start,
            "verdict": verdict,
            "was_stored": was_stored,
            "state": directories.read(name, STATE_FILE),
            "has_lived": directories.has_started_command(name),
            "code": delivered_version(folder),
            "inputs": delivered_version(folder, INPUTS),
            "renewing": unfinished_renewal(folder),
            "gpus": assigned_gpu_uuids(directories.folder(machine_folder_of_task(name))),
            "age": directories.age(name),
            "stop_in": seconds_until_stop(folder),
            "slot": directories.held_slot(machine_folder_of_task(name)),
        }
        if not has_ended:
            return answer
        self._reconciler.send(encode_json_line({"node": name, "key": request["key"], **BACKLOG}))
        self._answer_after_unread_output(request, request["hello"]["position"], answer)
        return None

    def on_start(self, request: Message) -> None:
        """Start the process that supervises a node's command (its keeper).

        The request is answered only once that process is reachable, so a later stop cannot miss it.
        """
        name, spec = request["name"], prepare_keeper(self._directories, request)
        keeper = self._forward_keeper_reports(
            name, fork_with_socket(keeper_main)[1], request["start"]["key"]
        )
        self._awaited[keeper] = request
        keeper.send(encode_json_line(spec) + encode_json_line(request["hello"]))

    def on_make_root(self, _request: Message) -> Message:
        """Create the folder that holds the node directories.  Jobs look for it, to find out whether
        they share the login host's disk.

        If another user controls the folder, the reply has an error message under "refusal".
        """
        # Ignore a failure to create the folder.  Jobs can still run, on the compute nodes' own
        # disks.
        with suppress(OSError):
            self._directories.make_root()
        return {"refusal": self._directories.ownership_error()}

    def on_check_root(self, _request: Message) -> Message:
        """Report whether another user controls the folder that holds the node directories."""
        return {"refusal": self._directories.ownership_error()}

    def on_process_limit(self, _request: Message) -> Message:
        """Report how many more processes and threads the user may start on this login host."""
        return {"limit": tightest_process_limit()}

    def on_prepare_start(self, request: Message) -> None:
        """Create the directory of a node that still waits in a scheduler's queue, in a worker
        process.
        """
        self._run_in_worker(request)

    def do_prepare_start(self, request: Message) -> Message:
        """Create the directory of a node that still waits in a scheduler's queue, and return which
        versions of the code and inputs are already there.

        This runs on the cluster's login host.
        """
        name, folder = request["name"], self._directories.folder(request["name"])
        if has_left_scheduler_queue(folder):
            return {"has_begun": True}
        create_queued_directory(self._directories, name, request["tags"])
        return {
            "has_begun": False,
            "code": delivered_version(folder),
            "inputs": delivered_version(folder, INPUTS),
            "renewing": unfinished_renewal(folder),
        }

    def on_store_start(self, request: Message) -> None:
        """Store a queued node's start request on the shared disk, in a worker process."""
        self._run_in_worker(request)

    def do_store_start(self, request: Message) -> Message:
        """Save a node's start request on the cluster's shared disk, where its queued job will find
        it when the scheduler runs the job.
        """
        start = encode_json_line({**request["request"], "root": self._directories.root})
        store_start_request(
            self._directories.folder(request["name"]), a2b_base64(request["program"]) + start
        )
        return {}

    def on_withdraw(self, request: Message) -> None:
        """Cancel the start request that was stored on the shared disk for a queued node.

        This runs on the cluster's login host.  See `stored_start.withdraw`.
        """
        folder = self._directories.folder(request["name"])
        self._run_in_child(request, lambda: withdraw(folder, request["life"]))

    def on_bypass(self, request: Message) -> None:
        """Withdraw the start request that was saved on the shared disk while a node was queued.
        The reply's "was_stored" says whether it was still there.

        The reconciler sends this to the cluster's login host once it can reach the node's machine
        directly.
        """
        folder = self._directories.folder(request["name"])
        self._run_in_child(request, lambda: {"was_stored": bypass_stored_start(folder)})

    def on_all_at_start(self, request: Message) -> Message:
        """Tell a node, through a marker file, that all nodes that must start together with it (its
        gang) are ready.
        """
        folder = self._directories.folder(request["name"])
        return {"is_told": try_write_atomically(f"{folder}/{ALL_AT_START}.{request['life']}", b"")}

    def on_exit(self, request: Message) -> Message:
        """Make this Slurm job or pod end when the agent does, with exit code `request["code"]`."""
        self._presence.release_machine(0.0, request["code"])
        return {"exits": bool(MachineKeepAlive.address)}

    def on_stop_in(self, request: Message) -> Message:
        """Schedule the node's command to stop in `seconds`, before its machine's wall time ends."""
        folder = self._directories.folder(request["name"])
        return {"is_planned": schedule_wall_time_stop(folder, request["seconds"])}

    def on_outcome(self, request: Message) -> None:
        """Report how a node ended, from the records that its machine left on the shared disk."""
        name, outputs = request["name"], request["outputs"]
        folder = self._directories.folder(name)
        self._run_in_child(
            request,
            lambda: correct_queued_outcome(folder, read_outcome(self._directories, name, outputs)),
        )

    def on_ends(self, request: Message) -> None:
        """Report how the commands of the named nodes ended, as recorded on the shared disk."""
        names = request["names"]
        self._run_in_child(request, lambda: {"ends": recorded_ends(self._directories, names)})

    def on_mark_shared(self, request: Message) -> None:
        """Write a marker file to show that the node's folder is on a disk shared with the cluster's
        login host.  This runs on the login host.
        """
        path = os.path.join(self._directories.folder(request["name"]), SHARED_FILE)
        self._run_in_child(request, lambda: {"is_marked": try_write_atomically(path, b"")})

    def on_last_output(self, request: Message) -> None:
        """Report a node's output after line `position`, read from the shared disk."""
        name, position = request["name"], request["position"]
        self._run_in_child(request, lambda: read_saved_output(self._directories, name, position))

    def on_survey(self, request: Message) -> None:
        """Reply with the tags and idle time of each node directory on the shared disk."""
        self._run_in_child(request, lambda: {"places": list_tags_and_idle_times(self._directories)})

    def on_use_workdir(self, request: Message) -> None:
        """Prepare the node to run in the user's existing folder (`workdir`), in a worker
        process.
        """
        self._run_in_worker(request)

    def do_use_workdir(self, request: Message) -> Message:
        """Prepare the node to run in the existing folder that `workdir` names."""
        folder = self._directories.folder(request["name"])
        use_workdir(folder, request["workdir"], request["in_place"])
        return {}

    def on_prepare_restore(self, request: Message) -> None:
        """Find the uploaded files that an earlier try has damaged, in a worker process."""
        self._run_in_worker(request)

    def do_prepare_restore(self, request: Message) -> Message:
        """Return the uploaded files that an earlier try has damaged, which must be sent again."""
        folder = self._directories.folder(request["name"])
        work = self._directories.working_folder(request["name"])
        guard = InputRestoreRules(**decompress_json(request["guard"]))
        return {"paths": compress_json(prepare_input_restore(folder, work, guard))}

    def on_input_conflicts(self, request: Message) -> None:
        """Reply with the node's own files that a renewal of its inputs would replace or remove."""
        name, scope = request["name"], RenewalScope(*request["scope"])
        folder, work = self._directories.folder(name), self._directories.working_folder(name)

        def find_conflicts() -> Message:
            entries = unpack_entries([zlib.decompress(a2b_base64(request["entries"]))])
            plan = plan_renewal(folder, work, scope, entries, {})
            return {"paths": compress_json(plan.conflicts())}

        self._run_in_child(request, find_conflicts)

    def on_check_workdir(self, request: Message) -> None:
        """Check, without a node, that jobs could run in the folder that `workdir` names."""

        def run_check() -> Message:
            check_workdir(os.path.expanduser(request["workdir"]), request["inodes"])
            return {}

        self._run_in_child(request, run_check)

    def on_hold_cache(self, request: Message) -> Message:
        """Protect a run's upload cache from removal for as long as this agent runs."""
        self._caches.hold(self._directories, request["cache"])
        return {}

    def on_spare_outputs(self, request: Message) -> Message:
        """Return the names of the outputs that earlier steps have left in a run's upload cache."""
        names = names_in(f"{cache_path(self._directories, request['cache'])}/{SPARES}")
        return {"names": [name for name in names if name.endswith(OUTPUT)][:SPARES_MAX]}

    def on_limit_cache(self, request: Message) -> None:
        """Limit how long a run's upload cache is kept after the run, to `request["seconds"]`."""
        limit_retention(cache_path(self._directories, request["cache"]), request["seconds"])

    def on_evict_caches(self, request: Message) -> None:
        """Empty the caches that `keep_cache` has kept, and report whether that freed any space."""
        self._run_in_child(request, lambda: {"has_freed": evict_kept_caches(self._directories)})

    def on_share_code(self, request: Message) -> None:
        """Create the folder on the login host's disk through which a run's nodes share
        their code."""
        self._run_in_child(
            request, partial(create_shared_code_folder, self._directories.root, request["run"])
        )

    def on_drop_code(self, request: Message) -> None:
        """Delete uploaded project code that no run needs any more from the cluster's shared
        disk.
        """

        def drop_unused_code() -> None:
            runs = {
                cache_name_from_tags(directory["tags"])
                for directory in list_tags_and_idle_times(self._directories).values()
            }
            remove_shared_code(self._directories.root, request["run"], runs)

        self._run_in_child(request, drop_unused_code)

    def on_upload(self, request: Message) -> None:
        """Pass a part of a small upload to the process that receives it.

        The first part has the upload's "header", and starts that process.
        """
        name, header = request["name"], request["header"]

        def receive_upload() -> None:
            close_inherited_descriptors()
            with open(0, "rb") as lines:
                Upload(self._directories, header).receive_parts(
                    map(json.loads, lines), lambda answer: os.write(1, encode_json_line(answer))
                )

        def forward_answer(receiver: LineConnection, answer: Message) -> None:
            """Pass a reply from the process that receives the upload on to the reconciler."""
            latest = self._awaited.get(receiver)
            self._answer(latest, answer)
            # Stop waiting once the latest part of the upload has been answered.  An answer without
            # an id is an error, which also ends the wait.
            if latest and answer.get("id") in {None, latest["id"]}:
                del self._awaited[receiver]

        if header:
            self.on_end_upload(request)
            self._caches.hold(self._directories, header["cache"])
            self._uploads[name] = self._open_line_connection(
                fork_with_socket(receive_upload)[1], forward_answer
            )
        if name not in self._uploads:
            raise OSError("the first part of the upload has failed")
        self._awaited[self._uploads[name]] = request
        self._uploads[name].send(encode_json_line(request))

    def on_end_upload(self, request: Message) -> None:
        """Let the process that receives a node's small upload exit, even if parts are missing."""
        if receiver := self._uploads.pop(request["name"], None):
            self._awaited.pop(receiver, None)
            receiver.close()

    def on_receive(self, request: Message) -> NoReturn:
        """Use this connection to receive one upload, then exit.

        The idle timeout is short: if the connection breaks, a retry of the upload is blocked until
        this process has exited.
        """
        self._directories.root = request["root"]
        run_transfer_and_exit(
            {"silence": request["silence"] / 4},
            Upload(self._directories, request).receive_from_peer,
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
            # `block_starts_up_to` writes a file in the node's folder.  On a rented machine, that
            # folder does not exist before the first start, so create it.
            if not request["is_shared"]:
                os.makedirs(self._directories.root, 0o700, exist_ok=True)
                os.makedirs(folder, 0o700, exist_ok=True)
            try:
                block_starts_up_to(folder, request["fence"])
            except OSError as error:
                # The stop could not be recorded, so a delayed start request could undo it.  On a
                # shared host, raise so that the stop is retried.  On a rented machine, only report
                # the error, because retries would cost money.
                if request["is_shared"]:
                    raise
                request = {**request, "fault": f"{folder} cannot be written: {error.strerror}"}
        self._run_in_worker(self._begin_stop(request))

    def do_stop(self, request: Message) -> Message:
        """Finish stopping the node, and wait until its processes have exited.

        The reply says how the node's command ended only if `request` has the key "fence".
        """
        self._finish_stop(request)
        folder = self._directories.folder(request["name"])
        return (
            {"end": read_end_record(folder), "fault": request.get("fault")}
            if "fence" in request
            else {}
        )

    def on_remove(self, request: Message) -> None:
        """Stop the node and remove its directory.  If the removal fails, the answer has the error
        message under the key `left`.
        """
        request = self._begin_stop(request)
        self._directories.release(request["name"])
        self._directories.release(self._directories.current_task_directory(request["name"]))
        self._presence.stay_up_for_fetch(0)
        self._run_in_worker(request)

    def do_remove(self, request: Message) -> Message:
        """Wait until the node has stopped, and remove its directory.  The reply says which files
        were kept or lost.
        """
        self._finish_stop(request)
        return {**self._remove_node_directory(request), "has_notice": os.path.exists(NOTICE)}

    def on_clear(self, request: Message) -> None:
        """Remove a node's directory after its Slurm job or pod has ended.  No process is
        signalled.
        """
        self._run_in_child(request, lambda: self._remove_node_directory(request))

    def on_fetched(self, request: Message) -> Message | None:
        """Record that the node's outputs were fetched, so that its directory can be removed
        safely."""
        mark_outputs_fetched(self._directories.folder(request["name"]), request["paths"])
        self._presence.stay_up_for_fetch(0)
        if request.get("offers_as"):
            cache = cache_name_of_node(self._directories, request["name"])
            self._caches.hold(self._directories, cache)
        elif not request.get("asks_for_others"):
            return {}
        self._run_in_worker(request)
        return None

    def do_fetched(self, request: Message) -> Message:
        """On a shared host, offer the outputs to later steps.  Elsewhere, report whether the job
        has created other files, which saves most jobs a rescue.
        """
        if top := request.get("offers_as"):
            offer_outputs(self._directories, request["name"], request["paths"], top)
            return {}
        folder = self._directories.folder(request["name"])
        return {"has_others": bool(files_outside_outputs(folder, f"{folder}/work", 1))}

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
        if record_changed_outputs(folder, outputs):
            is_shared = os.path.exists(os.path.join(folder, SHARED_FILE))
            may_hold = directories.has_keeper(name) or (
                not is_shared and has_unfetched_results(folder, directories.working_folder(name))
            )
            self._presence.stay_up_for_fetch(
                request["fetch_timeout"] if outputs and may_hold else 0
            )
        return {}

    def on_unread(self, request: Message) -> None:
        """Send the saved output of a node that ended while no reconciler was attached."""
        self._answer_after_unread_output(request, 0, {})

    def on_strays(self, request: Message) -> None:
        """List the files that the command created but that `outputs` does not cover, in a worker
        process.
        """
        self._run_in_worker(request)

    def do_strays(self, request: Message) -> Message:
        """List the files that a job wrote but that will not be downloaded: as "files" if its
        `outputs` setting is missing or looks mistyped, and otherwise as "expiring".
        """
        name = request["name"]
        folder, work = self._directories.folder(name), self._directories.working_folder(name)
        files = undeclared_result_files(folder, work, is_full=request.get("is_full", False))
        # If the user has abandoned the download of the outputs, the other files are not wanted.
        if files or has_unfetched_results(folder, work):
            return {"files": files}
        return {
            "files": [],
            "expiring": unlisted_files(folder, os.path.realpath(work))[:STRAYS_MAX],
        }

    def on_size(self, request: Message) -> None:
        """Report how many bytes a fetch of the requested outputs would transfer now."""
        name = request["name"]
        folder, work = self._directories.folder(name), self._directories.working_folder(name)

        def measure_outputs() -> Message:
            entries = list_outputs_of_node(folder, work, request["outputs"]).entries
            return {"bytes": sum(entry.size - entry.holes for entry in entries)}

        self._run_in_child(request, measure_outputs)

    def on_tunnel(self, request: Message) -> None:
        """Open, read, write or close the data channel of an `exec`, `cp` or `port-forward` session.
        See `exec/tunnels.py`.
        """
        self._tunnels.handle_request(request)

    def on_send(self, request: Message) -> NoReturn:
        """Use this connection to send the node's outputs, then exit."""
        serve_download(request)

    def on_small_outputs(self, request: Message) -> None:
        """Reply with the contents of the node's output files, if they are small enough to need no
        separate download.  A worker process does the work.
        """
        self._run_in_worker(request)

    def do_small_outputs(self, request: Message) -> Message:
        """Read the node's output files into the reply, or reply {} if they are too large."""
        name = request["name"]
        folder, work = self._directories.folder(name), self._directories.working_folder(name)
        return pack_outputs_if_small(folder, work, request)

    def on_live(self, request: Message) -> None:
        """List or read a running job's summary files, in a worker process."""
        # Allow one read per node at a time, or workers would pile up on a hanging disk.
        for earlier in self._awaited.values():
            if earlier.get("t") == "live" and earlier["name"] == request["name"]:
                raise OSError(
                    "the node's disk is not responding: an earlier read of the summary files has "
                    "not finished"
                )
        self._run_in_worker(request)

    def do_live(self, request: Message) -> Message:
        """List or read a running job's summary files."""
        name = request["name"]
        workdir = workdir_of(self._directories.folder(name))
        return answer_metric_file_request(
            workdir or self._directories.working_folder(name), request
        )

    def on_checkpoints(self, request: Message) -> None:
        """Reply with a value that changes whenever the node's command saves a checkpoint."""
        name, asked = request["name"], (request["paths"], request["life"])
        folder, work = self._directories.folder(name), self._directories.working_folder(name)
        self._run_in_child(request, lambda: {"mark": fingerprint_checkpoints(folder, work, *asked)})

    def on_send_checkpoints(self, request: Message) -> NoReturn:
        """Use this connection to send the running command's checkpoints, then exit."""
        self._directories.root, name = request["root"], request["name"]
        folder, work = self._directories.folder(name), self._directories.working_folder(name)

        def is_command_running() -> bool:
            return is_life_running(folder, request["life"]) and self._directories.has_keeper(name)

        run_transfer_and_exit(
            request, partial(send_checkpoints, folder, work, request, is_command_running)
        )

    def on_sync(self, request: Message) -> NoReturn:
        """Serve one `cp` to or from the node over this connection, then exit the process.

        Uploads get a shorter idle timeout, because a stalled upload blocks its own retry.
        """

        def serve_copy(peer: BulkPeer) -> None:
            """Send or receive the files of one `cp`, starting from the node's working folder."""
            os.chdir(workdir_of(os.path.dirname(request["work"])) or request["work"])
            path = decode_node_path(bytes.fromhex(request["path"]), request["home"])
            serve_copy_request(path, request, peer.read_pieces(), peer.send_section)

        run_transfer_and_exit(
            {"silence": request["silence"] / (4 if request["name"] else 1)}, serve_copy
        )

    # -- helpers ----------------------------------------------------------------------------------

    def _answer_after_unread_output(self, request: Message, heard: int, answer: Message) -> None:
        """Reply to `request` with `answer`, but first send the lines of the node's output that the
        reconciler has missed.

        The reconciler already has the first `heard` lines.  This returns at once, and the event
        loop sends the rest piece by piece.
        """
        reports = unread_output(self._directories.folder(request["name"]), heard)

        def send_next_output_piece(_now: float) -> float:
            if len(self._reconciler.unsent) > UNSENT_BYTES_MAX:
                return NEVER
            if (report := next(reports, None)) is None:
                self._loop.ticks.remove(send_next_output_piece)
                self._answer(request, answer)
            else:
                self._reconciler.send(
                    encode_json_line({"node": request["name"], "key": request["key"], **report})
                )
            return 0.0

        self._loop.ticks.append(send_next_output_piece)

    def _remove_node_directory(self, request: Message) -> Message:
        """Delete a stopped node's directory, and return the reply for the reconciler.

        If the removal fails, the reply has the error message under the key "left".
        """
        name, node, directories = request["name"], request.get("node", ""), self._directories
        stays = request.get("is_shared", True) or isinstance(directories, SharedDirectories)
        try:
            if request.get("fetched"):
                mark_outputs_fetched(
                    directories.folder(directories.current_task_directory(name)), request["fetched"]
                )
            recycle = partial(recycle_files, directories, name)
            if name == machine_folder_of_task(name):
                return directories.remove(name, keep=stays, node=node, recycle=recycle)
            answer = directories.remove_task_directory(name, keep=stays, node=node, recycle=recycle)
            protect_unfetched_results(None)
            return answer
        except OSError as error:
            if name != machine_folder_of_task(name):
                return {"left": str(error)}
            cause = error.strerror or error
            return {"left": f"{directories.folder(name)} cannot be removed: {cause}"}

    def _begin_stop(self, request: Message) -> Message:
        """Send a stop message to the node's supervisor process, without waiting for the node to
        stop.  The message goes over an open connection, so it arrives even if the node's folder was
        deleted.

        To wait for the stop, pass the result to `_finish_stop`.
        """
        name, seconds = (
            self._directories.current_task_directory(request["name"]),
            request.get("stop_time", 0),
        )
        if (keeper := self._keepers.get(name)) is not None:
            keeper.send(encode_json_line({"t": "stop"}))
        pids = self._tunnels.terminate_processes(name) if request["t"] == "remove" else []
        return {**request, "begun": (name, seconds, keeper is not None, pids)}

    def _finish_stop(self, request: Message) -> None:
        """End the node's exec sessions and processes, and block until they have exited."""
        name, seconds, has_term, pids = request["begun"]
        stop_exec_commands(self._directories.folder(name), is_removed=request["t"] == "remove")
        wait_for_exits(pids)
        self._directories.stop(name, seconds, has_term=has_term)

    def _handle_request(self, _connection: LineConnection, request: Message) -> None:
        """Pass a request of type X to the method `on_X`, and send back its reply or error."""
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
            self._reconciler.send(encode_json_line({"id": request.get("id"), **answer}))

    def _send_to_keepers(self, message: Message, but: Container[str] = ()) -> None:
        for name, keeper in self._keepers.items():
            if name not in but:
                keeper.send(encode_json_line(message))

    def _open_line_connection(
        self, end: int, handle: Callable[[LineConnection, Message], None]
    ) -> LineConnection:
        """Exchange JSON lines over the descriptor `end`, passing received ones to `handle`."""
        connection = LineConnection(self._loop, end, end, handle)
        connection.silence, connection.line_max = NEVER, LINE_BYTES_MAX
        return connection

    def _forward_keeper_reports(self, name: str, descriptor: int, key: str) -> LineConnection:
        """Forward the messages of a node's supervisor (keeper) from `descriptor` to the reconciler.

        Each message is tagged with `key`, which identifies this start of the command, so that a
        late message is not attributed to the next start.
        """

        def forward_report(keeper: LineConnection, report: Message) -> None:
            self._answer(self._awaited.pop(keeper, None), {})
            self._reconciler.send(encode_json_line({"node": name, "key": key, **report}))

        if name in self._keepers:
            self._keepers[name].close()
        self._keepers[name] = self._open_line_connection(descriptor, forward_report)
        return self._keepers[name]

    def _run_in_child(self, request: Message, work: Callable[[], Message | None]) -> None:
        """Run `work` in a new child process, and answer the request with its result."""

        def run_and_print_result() -> None:
            """In the child process, run `work` and print its result as a line of JSON."""
            close_inherited_descriptors()
            os.write(1, encode_json_line(work() or {}))

        def send_child_answer(connection: LineConnection, answer: Message) -> None:
            self._answer(self._awaited.pop(connection, None), answer)

        self._awaited[
            self._open_line_connection(fork_with_socket(run_and_print_result)[1], send_child_answer)
        ] = request

    def _run_in_worker(self, request: Message) -> None:
        """Hand the request to a worker process.  If no worker is idle, a new one is started."""

        def serve_worker_requests() -> None:
            """Answer each request on standard input with the `do_X` method for its type X."""
            close_inherited_descriptors()
            with open(0, "rb") as lines:
                for next_request in map(json.loads, lines):
                    os.write(
                        1, encode_json_line(getattr(self, f"do_{next_request['t']}")(next_request))
                    )

        def send_worker_answer(worker: LineConnection, answer: Message) -> None:
            self._answer(self._awaited.pop(worker, None), answer)
            # Keep at most one idle worker for reuse.  Do not keep a worker that has reported an
            # error, because it exits afterwards.
            if self._idle_worker is None and "error" not in answer:
                self._idle_worker = worker
            else:
                worker.close()

        worker, self._idle_worker = self._idle_worker, None
        if worker is None or not worker.is_open:
            worker = self._open_line_connection(
                fork_with_socket(serve_worker_requests)[1], send_worker_answer
            )
        self._awaited[worker] = request
        worker.send(encode_json_line(request))

    def _poll_child_processes(self, _now: float) -> float:
        """Reap ended child processes, and report those that left a request unanswered.

        Also report keepers that have disconnected, and stop reading from the others while the
        connection to the reconciler is congested.
        """
        with suppress(ChildProcessError):
            while pid := os.waitpid(-1, os.WNOHANG)[0]:
                self._tunnels.forget_process(pid)
        for ended in [connection for connection in self._awaited if not connection.is_open]:
            self._answer(self._awaited.pop(ended), {"error": "a process ended without an answer"})
        for name, keeper in list(self._keepers.items()):
            if keeper.is_open:
                keeper.pause(len(self._reconciler.unsent) > UNSENT_BYTES_MAX)
            else:
                del self._keepers[name]
                self._reconciler.send(encode_json_line({"node": name, "t": "closed"}))
        return NEVER

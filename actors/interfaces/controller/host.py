"""Serves one connection on the controller.  The process exits when the connection closes.

STATE/controller/releases/NAME/   see `installer`
STATE/controller/mirror/PATH      what the laptop has at PATH, so relative paths stay valid
STATE/controller/trees/HASH/      the record of the files uploaded for each mirrored folder
STATE/controller/locks/HASH       see `requests.Hold`
STATE/controller/id               a link whose target is `RemoteRun.host_id`
"""

import gc
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH
from functools import partial
from pathlib import Path
from queue import SimpleQueue
lazy import asyncio
lazy from hashlib import sha256

import msgspec

from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import (
    Broken,
    ControllerLink,
    LinkStream,
    run_on_daemon_thread,
)
from cluster_reconciler.actors.interfaces.controller.requests import HostReply, send_json
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_at, ended_runs
from cluster_reconciler.actors.runs.control.run_dir.controlled import MIRROR_LOCKS, hold_file_lock
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, StoredSource
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.providers.state_dir import default_state_dir
lazy from cluster_reconciler.actors.interfaces.controller import live, resuming
lazy from cluster_reconciler.actors.interfaces.controller.outputs import (
    output_folder_id,
    protect_results_from_upload,
    result_folders,
    send_folder,
)
lazy from cluster_reconciler.actors.interfaces.controller.records import (
    receive_records,
    send_records,
)
lazy from cluster_reconciler.actors.interfaces.controller.trees import receive_tree
lazy from cluster_reconciler.actors.interfaces.dashboard.server import Dashboard
lazy from cluster_reconciler.actors.results.records.homes import record_folder_in_state_dir
lazy from cluster_reconciler.actors.runs.control.api import protocol
lazy from cluster_reconciler.actors.runs.control.client.all_runs import list_runs
lazy from cluster_reconciler.actors.runs.control.client.connection import Connection
lazy from cluster_reconciler.actors.runs.control.client.selection import find_run
lazy from cluster_reconciler.actors.runs.control.run_dir.intake import import_archived_runs
lazy from cluster_reconciler.actors.runs.control.run_dir.locations import share_folders
lazy from cluster_reconciler.actors.runs.control.run_dir.recorded import start_record_of
lazy from cluster_reconciler.executors import origins
lazy from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
lazy from cluster_reconciler.executors.node.trees.stream import SectionReader
lazy from cluster_reconciler.executors.redaction import handed_over


class MirrorPaths(msgspec.Struct, frozen=True):
    """Translates between paths on the user's machine and their copies on the controller host."""

    host: str
    root: str
    directory: str
    """The current directory on the user's machine, where the command was typed."""

    def to_mirror_path(self, path: str) -> str:
        """Return where the controller host keeps its copy of this absolute path of the user's
        machine.
        """
        return self.root + path.rstrip("/")

    def strip_mirror_root(self, text: str) -> str:
        """Replace the paths of the controller's copies in this text or JSON with the original paths
        on the user's machine.
        """
        for form in self.root, json.dumps(self.root)[1:-1]:
            text = text.replace(form, "")
        return text


class _RequestHandler:
    """Runs on the controller host, and handles the requests from the user's machine."""

    def __init__(self, begin: requests.Begin) -> None:
        self._folder = os.path.realpath(default_state_dir() / "controller")
        self.mirror = mirror = MirrorPaths(begin.host, f"{self._folder}/mirror", begin.directory)
        self._chosen: dict[str | None, RunFiles] = {}
        self._dashboard = 0
        with suppress(OSError):  # With a full disk, `status` and `down` must still work.
            make_private_folder(mirror.root)
            os.makedirs(mirror.to_mirror_path(begin.directory), exist_ok=True)
            # Subcommands recognise a project by its shape file, so create an empty one if it is
            # missing.  Otherwise a subcommand might select another project's run.
            if begin.project and not os.path.lexists(mirror.to_mirror_path(begin.project)):
                Path(mirror.to_mirror_path(begin.project)).touch()
        here = Path(mirror.to_mirror_path(begin.directory))
        os.chdir(next(filter(os.path.isdir, (here, *here.parents))))

    def receive_secrets(self, secrets: requests.Secrets) -> None:
        """Keep the secrets from the user's machine, and put its cloud keys in the environment."""

        def path_on_host(path: str) -> str:
            """Translate a secret file's path on the user's machine to its path on this host."""
            written = secrets.written[path]
            return (
                resolve_from_shape_file("/", written)
                if written
                else self.mirror.to_mirror_path(path)
            )

        files = {path_on_host(path): content for path, content in secrets.files.items()}
        handed_over.store_secrets(handed_over.Secrets(secrets.variables, files))
        os.environ.update(secrets.keys)

    def handle_request(self, request: requests.Request, stream: LinkStream) -> None:
        """Handle one request, and send any error back as the reply."""
        with stream:
            try:
                self._dispatch_request(request, stream)
            except ControlError as error:
                send_json(
                    stream,
                    HostReply(
                        None, self.mirror.strip_mirror_root(str(error)), type(error).__name__
                    ),
                )
            except Exception as error:  # noqa: BLE001 - the laptop reports it
                send_json(
                    stream, HostReply(None, f"on {self.mirror.host}: {str(error) or type(error)}")
                )

    def _dispatch_request(self, request: requests.Request, stream: LinkStream) -> None:
        match request:
            case requests.Hold(paths):
                self._lock_mirror(paths, stream)
            case requests.Mirror(path, is_data):
                self._receive_upload(path, stream, is_data=is_data)
            case requests.Runs(ended):
                send_json(stream, HostReply(self._with_laptop_paths(list_runs(ended=ended))))
            case requests.Look():
                send_json(stream, HostReply(self._query_run(request)))
            case requests.Send(folder):
                send_folder(self.mirror.to_mirror_path(folder), stream)
            case requests.SendRecords(home, sizes, project):
                import_archived_runs(self.mirror.root)
                here = (
                    record_folder_in_state_dir(self.mirror.to_mirror_path(project))
                    if project
                    else self.mirror.to_mirror_path(home)
                )
                send_records(here, sizes, stream)
            case requests.AskLive(home):
                send_json(
                    stream,
                    HostReply(
                        live.answer_summary_file_request(self.mirror.to_mirror_path(home), request)
                    ),
                )
            case requests.TakeRecords() | requests.Lacking() | requests.Take():
                self._serve_result_upload(request, stream)
            case requests.Ask():
                self._relay_request(request, stream)
            case requests.Serve(run):
                self._serve_dashboard(run, stream)
            case requests.Visit():
                stream.relay_socket(socket.create_connection(("127.0.0.1", self._dashboard)))

    def _with_laptop_paths(self, value: object) -> object:
        """Convert the value to JSON data, replacing the paths of uploaded files on this controller
        host with their original paths on the user's machine.
        """
        text = json.dumps(msgspec.to_builtins(value))
        return json.loads(text.replace(json.dumps(self.mirror.root)[1:-1], ""))

    def _hashed_path(self, kind: str, path: str) -> str:
        """Return a path in the controller's subfolder `kind` that is named by a hash of `path`."""
        return f"{self._folder}/{kind}/{sha256(os.fsencode(path)).hexdigest()[:16]}"

    def _lock_mirror(self, paths: list[str], stream: LinkStream) -> None:
        """Lock the uploaded copies of `paths`, so that no other command can change them.

        Send each busy path on `stream` before waiting for it, and send "" when locking is done.

        Parent folders get a shared lock, because one project may be inside another.  Locks are
        taken in sorted order, to avoid deadlock.
        """
        above = {str(parent) for path in paths for parent in Path(path).parents}
        for path in sorted({*above, *paths}):
            file = Path(self._hashed_path("locks", path))
            mode = LOCK_EX if path in paths else LOCK_SH
            try:
                MIRROR_LOCKS.enter_context(hold_file_lock(file, mode | LOCK_NB))
            except BlockingIOError:
                send_json(stream, HostReply(path))
                MIRROR_LOCKS.enter_context(hold_file_lock(file, mode))
            except OSError:
                # Continue without locking.  If the cause is a full disk, the upload will fail too,
                # and its error tells the user what to do.
                break
        send_json(stream, HostReply(""))

    def _receive_upload(self, path: str, stream: LinkStream, *, is_data: bool) -> None:
        """Update this host's copy of the user's file or folder `path`, preserving job results."""
        work = self._prepare_mirror_path(os.path.dirname(path))
        records = self._hashed_path("trees", path)
        protect = partial(protect_results_from_upload, records, work, is_data=is_data)
        receive_tree(
            records, work, SectionReader(stream.incoming_messages()), stream.write, before=protect
        )

    def _prepare_mirror_path(self, folder: str) -> str:
        """Return where this host keeps its copy of a user's folder.  Delete symlinks on the way."""
        here = Path(self.mirror.to_mirror_path(folder))
        for above in (*reversed(here.parents), here):
            if above.is_relative_to(self.mirror.root) and above.is_symlink():
                # Remove a symlink left by an earlier upload.  Otherwise files could be written
                # through it to a place outside `mirror.root`.
                above.unlink()
        return str(here)

    def _serve_result_upload(self, request: requests.Request, stream: LinkStream) -> None:
        """Handle one request in the upload of earlier results, which lets this host resume a run.

        The request uploads job records, asks which folders are missing here, or uploads a folder.
        """
        match request:
            case requests.TakeRecords(home, project):
                here = (
                    record_folder_in_state_dir(self.mirror.to_mirror_path(project))
                    if project
                    else self._prepare_mirror_path(home)
                )
                receive_records(here, stream)
            case requests.Lacking(run, homes, project, file):
                shared = [*map(self.mirror.to_mirror_path, homes)]
                share_folders(shared)
                here = self.mirror.to_mirror_path(project)
                send_json(stream, HostReply(resuming.missing_results(here, run, file, shared)))
            case requests.Take(result):
                folder = self._prepare_mirror_path(result.folder)
                resuming.receive_uploaded_folder(
                    requests.OutputFolder(folder, result.key, result.origin), stream
                )

    def _query_run(self, request: requests.Look) -> requests.RunOutputsReply:
        """Return whether the requested run is active, and which output folders this host has."""

        def is_requested_run(folder: RunFolder) -> bool:
            """Return whether the run in `folder` may have the requested name or shape file."""
            origin = folder.origin()
            # `own_file`, the run's shape file, is unknown if the run is starting or its files are
            # damaged.  If its directory is unknown too, it could be any run, so match any name.
            if not origin.own_file:
                return bool(request.names) and not origin.directory
            files = {origin.own_file, origin.first_file, origin.file}
            return origin.name in request.names or self.mirror.to_mirror_path(request.file) in files

        is_up = any(map(is_requested_run, active_run_folders()))
        results = []
        for folder in (
            path
            for top in request.outputs
            for path in result_folders(self.mirror.to_mirror_path(top))
        ):
            key, origin = output_folder_id(folder), self._with_laptop_paths(origins.read(folder))
            record = origin if isinstance(origin, dict) else None
            results.append(requests.OutputFolder(folder[len(self.mirror.root) :], key, record))
        ends = []
        for run in filter(is_requested_run, ended_runs()):
            status = StoredSource(run).results()
            if status and status.run.succeeded:
                ends.append(ended_at(run))
        return requests.RunOutputsReply(is_up, results, time.time() - max(ends, default=0))

    def _relay_request(self, ask: requests.Ask, stream: LinkStream) -> None:
        """Forward a request from the user's machine to a run's reconciler, and send the answer.

        An empty request is answered with a description of the run instead.
        """
        if ask.run not in self._chosen:
            self._chosen[ask.run] = find_run(ask.run, results=True)
        run = Connection(self._chosen[ask.run], None)
        if not ask.request:
            origin, start = run.current_files().origin(), start_record_of(run.current_files())
            file = origin.file.removeprefix(self.mirror.root)
            chosen = requests.SelectedRun(
                run.name, file, run.has_ended(), start.id if start else "", origin.default_provider
            )
            send_json(stream, HostReply(chosen))
            return
        answer = run.send_request(msgspec.json.decode(ask.request, type=protocol.Request))
        if isinstance(answer, socket.socket):
            send_json(stream, HostReply())
            stream.relay_socket(answer)
        else:
            send_json(stream, HostReply(answer))

    def _serve_dashboard(self, run: str | None, stream: LinkStream) -> None:
        if run is not None:
            find_run(run, ended=True)
        try:
            server = Dashboard(0, run)
        except ImportError as error:
            raise RequestRefused(f"the dashboard cannot start on the controller: {error}") from None
        self._dashboard = server.port
        send_json(stream, HostReply(server.address))
        asyncio.run(server.serve(asyncio.Event()))


def _read_request(stream: LinkStream) -> requests.Request:
    request: requests.Request = msgspec.convert(json.loads(stream.read()), requests.Request)
    return request


def _read_or_create_host_id() -> str:
    """Return the random id by which clients recognize this host, creating the id on first use.

    The id is kept in the state directory.  Return "" if it cannot be written, as on a full disk.
    """
    path = default_state_dir() / "controller/id"
    with suppress(OSError):
        path.symlink_to(os.urandom(8).hex())
    return os.readlink(path) if path.is_symlink() else ""


def _login_node_of_run(file: str, names: list[str]) -> str:
    """Return HOST:PORT of the login node that manages a run, or "" if this host can be used.

    A controller's name may lead to several login nodes.  Choose the one with the run's reconciler,
    even a dead reconciler, whose local jobs may live on.  A new run joins the user's other runs, so
    that one dashboard reaches them all.  If Slurm runs the reconciler, any login node will do.
    """
    own = socket.gethostname()
    nodes = [(folder, folder.last_reconciler_host()) for folder in active_run_folders()]
    if all(node in {"", own} for _, node in nodes):
        return ""
    mirror = os.path.realpath(default_state_dir() / "controller/mirror")
    choices = []
    for folder, node in nodes:
        origin, is_bound = folder.origin(), not folder.has_passes()
        has_file, has_name = Path(mirror + file) in origin.files, origin.name in names
        is_beside = is_bound and origin.directory.startswith(mirror) and folder.host()
        if has_file or has_name or is_beside:
            choices.append((has_file, has_name, node == own, node if is_bound else ""))
    node = max(choices)[-1] if choices else ""
    port = os.environ.get("SSH_CONNECTION", "22").split()[-1]
    return "" if node in {"", own} else f"{node}:{port}"


def serve(run_verb: Callable[[requests.Verb, LinkStream, MirrorPaths], None]) -> None:
    """Serve requests from the user's machine over standard input and output until it disconnects.

    `run_verb` runs each subcommand, on the main thread.  The connection is moved to other file
    descriptors, so that child processes cannot read or write it.
    """
    source = os.dup(0)
    sink = os.dup(1)
    nowhere = os.open(os.devnull, os.O_RDWR)
    node = ""
    # Find the login node that should serve the run.  Ignore errors here, because the subcommand
    # will run into the same error and report it.
    with suppress(Exception):
        node = _login_node_of_run(*json.loads(sys.argv[1]))
    os.write(sink, f"\n{requests.MARK}ready:{_read_or_create_host_id()}:{node}\n".encode())
    for number in range(3):
        os.dup2(nowhere, number)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    link = ControllerLink(source, sink, is_host=True, broken=partial(os._exit, 0))
    begin = _read_request(link.accepted.get())
    assert isinstance(begin, requests.Begin), "the first request must be `Begin`"
    host = _RequestHandler(begin)
    verbs = SimpleQueue[tuple[requests.Verb, LinkStream]]()
    run_on_daemon_thread(_accept_requests, link, host, verbs)
    while True:
        # Ignore a Ctrl-C for a subcommand that has already ended.
        with suppress(KeyboardInterrupt, Broken):
            run_verb(*verbs.get(), host.mirror)
            MIRROR_LOCKS.close()


def _accept_requests(
    link: ControllerLink,
    host: _RequestHandler,
    verbs: SimpleQueue[tuple[requests.Verb, LinkStream]],
) -> None:
    """Dispatch incoming requests, even while a subcommand occupies the main thread."""
    try:
        while True:
            with suppress(Broken):
                request = _read_request(stream := link.accepted.get())
                if isinstance(request, requests.Secrets):
                    host.receive_secrets(request)
                elif isinstance(request, requests.Verb):
                    verbs.put((request, stream))
                else:
                    # Turn on garbage collection, which the start script disables during imports.
                    gc.enable()
                    run_on_daemon_thread(host.handle_request, request, stream)
    finally:
        # End the whole process if this thread dies.  Otherwise the user's machine would wait for
        # replies for ever.
        os._exit(1)

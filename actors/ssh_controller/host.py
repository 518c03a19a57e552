"""Serves one connection on the controller.  The process exits when the connection closes.

STATE/controller/releases/NAME/   see `installer`
STATE/controller/mirror/PATH      what the laptop has at PATH, so relative paths stay valid
STATE/controller/trees/HASH/      the record of the files uploaded for each mirrored folder
STATE/controller/locks/HASH       see `requests.Hold`
STATE/controller/id               a link whose target is `Controlled.host_id`
"""

# ruff: noqa: PLC0415  # a command pays only for its own requests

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

import msgspec

from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_at, ended_runs
from cluster_reconciler.actors.control.run_dir.controlled import MIRROR_LOCKS, locked
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, run_folders
from cluster_reconciler.actors.control.run_dir.stored import RunFiles, StoredSource
from cluster_reconciler.actors.ssh_controller import requests
from cluster_reconciler.actors.ssh_controller.link import (
    Broken,
    ControllerLink,
    LinkStream,
    in_background,
)
from cluster_reconciler.actors.ssh_controller.requests import HostReply, send
from cluster_reconciler.executors.node.trust import make_private
from cluster_reconciler.executors.providers.state_dir import default_state_dir


class MirrorPaths(msgspec.Struct, frozen=True):
    """Translates between paths on the user's machine and their copies on the controller host."""

    host: str
    root: str
    directory: str
    """The current directory on the user's machine, where the command was typed."""

    def of(self, path: str) -> str:
        """Return where the controller host keeps its copy of this absolute path of the user's
        machine.
        """
        return self.root + path.rstrip("/")

    def shown(self, text: str) -> str:
        """Replace the paths of the controller's copies in this text or JSON with the original paths
        on the user's machine.
        """
        for form in self.root, json.dumps(self.root)[1:-1]:
            text = text.replace(form, "")
        return text


class _ControllerHost:
    def __init__(self, begin: requests.Begin) -> None:
        self._folder = os.path.realpath(default_state_dir() / "controller")
        self.mirror = mirror = MirrorPaths(begin.host, f"{self._folder}/mirror", begin.directory)
        self._chosen: dict[str | None, RunFiles] = {}
        self._dashboard = 0
        with suppress(OSError):  # With a full disk, `status` and `down` must still work.
            make_private(mirror.root)
            os.makedirs(mirror.of(begin.directory), exist_ok=True)
            # Mark the folder as a project, or a subcommand might select another project's run.
            if begin.project and not os.path.lexists(mirror.of(begin.project)):
                Path(mirror.of(begin.project)).touch()
        here = Path(mirror.of(begin.directory))
        os.chdir(next(filter(os.path.isdir, (here, *here.parents))))

    def take(self, secrets: requests.Secrets) -> None:
        from cluster_reconciler.executors.kinds.paths import full_path
        from cluster_reconciler.executors.redaction import handed_over

        def here(path: str) -> str:
            written = secrets.written[path]
            return full_path("/", written) if written else self.mirror.of(path)

        files = {here(path): content for path, content in secrets.files.items()}
        handed_over.take(handed_over.Secrets(secrets.variables, files))
        os.environ.update(secrets.keys)

    def serve(self, request: requests.Request, stream: LinkStream) -> None:
        with stream:
            try:
                self._serve(request, stream)
            except ControlError as error:
                send(stream, HostReply(None, self.mirror.shown(str(error)), type(error).__name__))
            except Exception as error:  # noqa: BLE001 - the laptop reports it
                send(stream, HostReply(None, f"on {self.mirror.host}: {str(error) or type(error)}"))

    def _serve(self, request: requests.Request, stream: LinkStream) -> None:
        match request:
            case requests.Hold(paths):
                self._hold(paths, stream)
            case requests.Mirror(path, is_data):
                self._receive(path, stream, is_data=is_data)
            case requests.Runs(ended):
                from cluster_reconciler.actors.control.client.all_runs import list_runs

                send(stream, HostReply(self._shown(list_runs(ended=ended))))
            case requests.Look():
                send(stream, HostReply(self._look(request)))
            case requests.Send(folder):
                from cluster_reconciler.actors.ssh_controller.outputs import send_folder

                send_folder(self.mirror.of(folder), stream)
            case requests.SendRecords(home, sizes, project):
                from cluster_reconciler.actors.control.run_dir.intake import take_in
                from cluster_reconciler.actors.records.homes import state_home
                from cluster_reconciler.actors.ssh_controller.records import send_records

                take_in(self.mirror.root)
                here = state_home(self.mirror.of(project)) if project else self.mirror.of(home)
                send_records(here, sizes, stream)
            case requests.AskLive(home):
                from cluster_reconciler.actors.ssh_controller import live

                send(stream, HostReply(live.answer(self.mirror.of(home), request)))
            case requests.TakeRecords() | requests.Lacking() | requests.Take():
                self._take_results(request, stream)
            case requests.Ask():
                self._ask(request, stream)
            case requests.Serve(run):
                self._serve_dashboard(run, stream)
            case requests.Visit():
                stream.join(socket.create_connection(("127.0.0.1", self._dashboard)))

    def _shown(self, value: object) -> object:
        """Convert the value to JSON data, replacing the paths of uploaded files on this controller
        host with their original paths on the user's machine.
        """
        text = json.dumps(msgspec.to_builtins(value))
        return json.loads(text.replace(json.dumps(self.mirror.root)[1:-1], ""))

    def _records(self, kind: str, path: str) -> str:
        from hashlib import sha256

        return f"{self._folder}/{kind}/{sha256(os.fsencode(path)).hexdigest()[:16]}"

    def _hold(self, paths: list[str], stream: LinkStream) -> None:
        """Lock the uploaded copies of `paths`, so that no other command can change them.

        Send each busy path on `stream` before waiting for it, and send "" when locking is done.

        Parent folders get a shared lock, because one project may be inside another.  Locks are
        taken in sorted order, to avoid deadlock.
        """
        above = {str(parent) for path in paths for parent in Path(path).parents}
        for path in sorted({*above, *paths}):
            file = Path(self._records("locks", path))
            mode = LOCK_EX if path in paths else LOCK_SH
            try:
                MIRROR_LOCKS.enter_context(locked(file, mode | LOCK_NB))
            except BlockingIOError:
                send(stream, HostReply(path))
                MIRROR_LOCKS.enter_context(locked(file, mode))
            except OSError:  # The transfer reports a full disk, with advice.
                break
        send(stream, HostReply(""))

    def _receive(self, path: str, stream: LinkStream, *, is_data: bool) -> None:
        from cluster_reconciler.actors.ssh_controller.outputs import spare_results
        from cluster_reconciler.actors.ssh_controller.trees import receive_tree
        from cluster_reconciler.executors.node.trees.stream import SectionReader

        work = self._without_links(os.path.dirname(path))
        records = self._records("trees", path)
        protect = partial(spare_results, records, work, is_data=is_data)
        receive_tree(records, work, SectionReader(stream.pieces()), stream.write, before=protect)

    def _without_links(self, folder: str) -> str:
        """Return where this host keeps its copy of a user's folder.  Delete symlinks on the way."""
        here = Path(self.mirror.of(folder))
        for above in (*reversed(here.parents), here):
            if above.is_relative_to(self.mirror.root) and above.is_symlink():
                above.unlink()  # An earlier upload created this link, which may point anywhere.
        return str(here)

    def _take_results(self, request: requests.Request, stream: LinkStream) -> None:
        from cluster_reconciler.actors.records.homes import state_home
        from cluster_reconciler.actors.ssh_controller import records, resuming

        match request:
            case requests.TakeRecords(home, project):
                here = state_home(self.mirror.of(project)) if project else self._without_links(home)
                records.take_records(here, stream)
            case requests.Lacking(run, homes):
                send(stream, HostReply(resuming.lacking(run, map(self.mirror.of, homes))))
            case requests.Take(result):
                folder = self._without_links(result.folder)
                resuming.take_folder(
                    requests.OutputFolder(folder, result.key, result.origin), stream
                )

    def _look(self, request: requests.Look) -> requests.Found:
        from cluster_reconciler.actors.ssh_controller.outputs import folders_in, key_of
        from cluster_reconciler.executors import origins

        def is_meant(folder: RunFolder) -> bool:
            origin = folder.origin()
            if not origin.own_file:  # The run is starting, or its record is damaged.
                return bool(request.names) and not origin.directory
            files = {origin.own_file, origin.first_file, origin.file}
            return origin.name in request.names or self.mirror.of(request.file) in files

        is_up = any(map(is_meant, run_folders()))
        results = []
        for folder in (path for top in request.outputs for path in folders_in(self.mirror.of(top))):
            key, origin = key_of(folder), self._shown(origins.read(folder))
            record = origin if isinstance(origin, dict) else None
            results.append(requests.OutputFolder(folder[len(self.mirror.root) :], key, record))
        ends = []
        for run in filter(is_meant, ended_runs()):
            status = StoredSource(run).results()
            if status and status.run.succeeded:
                ends.append(ended_at(run))
        return requests.Found(is_up, results, time.time() - max(ends, default=0))

    def _ask(self, ask: requests.Ask, stream: LinkStream) -> None:
        from cluster_reconciler.actors.control.api import protocol
        from cluster_reconciler.actors.control.client.connection import Connection
        from cluster_reconciler.actors.control.client.selection import find_run
        from cluster_reconciler.actors.control.run_dir.recorded import start_of

        if ask.run not in self._chosen:
            self._chosen[ask.run] = find_run(ask.run, results=True)
        run = Connection(self._chosen[ask.run], None)
        if not ask.request:
            origin, start = run.readable().origin(), start_of(run.readable())
            file = origin.file.removeprefix(self.mirror.root)
            chosen = requests.Chosen(
                run.name, file, run.has_ended(), start.id if start else "", origin.default_provider
            )
            send(stream, HostReply(chosen))
            return
        answer = run.answer_to(msgspec.json.decode(ask.request, type=protocol.Request))
        if isinstance(answer, socket.socket):
            send(stream, HostReply())
            stream.join(answer)
        else:
            send(stream, HostReply(answer))

    def _serve_dashboard(self, run: str | None, stream: LinkStream) -> None:
        import asyncio

        from cluster_reconciler.actors.control.client.selection import find_run

        try:
            from cluster_reconciler.actors.web.server import Dashboard
        except ImportError as error:
            raise RequestRefused(f"the dashboard cannot start there: {error}") from None
        if run is not None:
            find_run(run, ended=True)
        server = Dashboard(0, run)
        self._dashboard = server.port
        send(stream, HostReply(server.address))
        asyncio.run(server.serve(asyncio.Event()))


def _request_in(stream: LinkStream) -> requests.Request:
    request: requests.Request = msgspec.convert(json.loads(stream.read()), requests.Request)
    return request


def _own_id() -> str:
    """Return the random id by which clients recognize this host, creating the id on first use.

    The id is kept in the state directory.  Return "" if it cannot be written, as on a full disk.
    """
    path = default_state_dir() / "controller/id"
    with suppress(OSError):
        path.symlink_to(os.urandom(8).hex())
    return os.readlink(path) if path.is_symlink() else ""


def _node_of(file: str, names: list[str]) -> str:
    """Return HOST:PORT of the login node that should serve a run, or "" if this node will do.

    That is the node of the run's reconciler, even a dead one, whose local jobs may live on.  A new
    run joins the laptop's other runs, so that one dashboard reaches them all.  If Slurm runs the
    reconciler, any node will do.
    """
    own = socket.gethostname()
    nodes = [(folder, folder.last_host()) for folder in run_folders()]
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
    with suppress(Exception):  # The subcommand meets the same fault, and reports it.
        node = _node_of(*json.loads(sys.argv[1]))
    os.write(sink, f"\n{requests.MARK}ready:{_own_id()}:{node}\n".encode())
    for number in range(3):
        os.dup2(nowhere, number)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    link = ControllerLink(source, sink, is_host=True, broken=partial(os._exit, 0))
    begin = _request_in(link.accepted.get())
    assert isinstance(begin, requests.Begin), "that is the first request"
    host = _ControllerHost(begin)
    verbs = SimpleQueue[tuple[requests.Verb, LinkStream]]()
    in_background(_accept, link, host, verbs)
    while True:
        # Ignore a Ctrl-C for a subcommand that has already ended.
        with suppress(KeyboardInterrupt, Broken):
            run_verb(*verbs.get(), host.mirror)
            MIRROR_LOCKS.close()


def _accept(
    link: ControllerLink,
    host: _ControllerHost,
    verbs: SimpleQueue[tuple[requests.Verb, LinkStream]],
) -> None:
    """Hand out the requests, also while a subcommand occupies the main thread."""
    try:
        while True:
            with suppress(Broken):
                request = _request_in(stream := link.accepted.get())
                if isinstance(request, requests.Secrets):
                    host.take(request)
                elif isinstance(request, requests.Verb):
                    verbs.put((request, stream))
                else:
                    gc.enable()  # It is off during imports, which make little garbage.
                    in_background(host.serve, request, stream)
    finally:
        os._exit(1)  # Otherwise the laptop would wait for answers for ever.

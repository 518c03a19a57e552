"""Servers around an engine: a connection that can break, a registry and an sshd."""

import gzip
import json
import select
import shutil
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import ThreadingUnixStreamServer

from tests.kits.docker.engines import need, root_files
from tests.kits.ports import free_port
from tests.kits.suites import starts_server
from tests.kits.waiting import until


@contextmanager
def serving(server):
    thread = threading.Thread(target=server.serve_forever, args=[0.02])
    thread.start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


class Relay(ThreadingUnixStreamServer):
    """Its `state` is "open", "cut", "silent", or "closing", which refuses new connections."""

    request_queue_size = 64

    def __init__(self, engine):
        self.target, self.state = str(engine.socket), "open"
        super().__init__(f"{engine.socket}.relay", None)
        self.host = f"unix://{self.server_address}"

    def verify_request(self, request, client_address):
        return self.state != "closing"

    def finish_request(self, request, client_address):
        with suppress(OSError), socket.socket(socket.AF_UNIX) as engine:
            engine.connect(self.target)
            while self.state != "cut":
                ends = [request, engine] * (self.state != "silent")
                for end in select.select(ends, [], [], 0.02)[0]:
                    if not (data := end.recv(65536)):
                        return
                    (engine if end is request else request).sendall(data)

    def server_close(self):
        self.state = "cut"
        super().server_close()
        Path(self.server_address).unlink()


def _digest(data):
    return f"sha256:{sha256(data).hexdigest()}"


class Registry(ThreadingHTTPServer):
    """Has one image, for the login me:word.  Half of its layer waits for `go`."""

    status = None
    """If set, it answers every question about its image with this error."""

    def __init__(self, files=None, **config):
        super().__init__(("127.0.0.1", 0), _Answer)
        self.host = f"127.0.0.1:{self.server_port}"
        self.image, self.go = f"{self.host}/app", threading.Event()
        files = files or root_files(note=self.host)  # No engine has this layer yet.
        self.layer = gzip.compress(files, 1)
        root = {"type": "layers", "diff_ids": [_digest(files)]}
        config = json.dumps({"os": "linux", "config": {}, "rootfs": root, **config}).encode()
        self.files = {}
        manifest = {
            "schemaVersion": 2,
            "mediaType": _Answer.TYPE,
            "config": self._add(config, "container.image.v1+json"),
            "layers": [self._add(self.layer, "image.rootfs.diff.tar.gzip")],
        }
        text = json.dumps(manifest).encode()
        self.files |= {"": b"{}", "latest": text, _digest(text): text}

    def _add(self, data, kind):
        self.files[_digest(data)] = data
        return {
            "mediaType": f"application/vnd.docker.{kind}",
            "size": len(data),
            "digest": _digest(data),
        }

    def server_close(self):
        self.go.set()
        super().server_close()


class _Answer(BaseHTTPRequestHandler):
    TYPE = "application/vnd.docker.distribution.manifest.v2+json"

    def handle(self):
        with suppress(OSError):
            if self.request.recv(1, socket.MSG_PEEK).isalpha():  # Engines try TLS first.
                super().handle()

    def do_HEAD(self):
        allowed = self.headers["Authorization"] == "Basic bWU6d29yZA=="
        data = self.server.files.get(self.path.rpartition("/")[2], b"") if allowed else b""
        status = 200 if data else 404 if allowed else 401
        if self.server.status and "/app/" in self.path:
            status, data = self.server.status, b""
        self.send_response_only(status)
        self.send_header("WWW-Authenticate", 'Basic realm="test"')
        self.send_header("Content-Type", self.TYPE)
        self.send_header("Content-Length", len(data))
        self.send_header("Docker-Content-Digest", _digest(data))
        self.end_headers()
        return data

    def do_GET(self):
        data = self.do_HEAD()
        sent = self.wfile.write(data[: len(data) // 2])
        # Engines tell of progress only when bytes arrive.
        while data is self.server.layer and not self.server.go.wait(0.05):
            sent += self.wfile.write(data[sent : sent + 1])
        self.wfile.write(data[sent:])


@contextmanager
def own_sshd(folder):
    """Puts an `ssh` into the folder that knows this server as `box`."""
    starts_server("sshd")
    need("sshd", "ssh", "docker")
    Path("/run/sshd").mkdir(exist_ok=True)
    port, key = free_port(), folder / "key"
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key], check=True)
    (folder / "known").write_text(f"[127.0.0.1]:{port} {(folder / 'key.pub').read_text()}")
    (folder / "client").write_text(
        f"Host box\nHostName 127.0.0.1\nPort {port}\nIdentityFile {key}\nIdentityAgent none\n"
        f"UserKnownHostsFile {folder}/known\nKexAlgorithms curve25519-sha256\n"
    )
    (folder / "server").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\n"
        f"StrictModes no\nPidFile {folder}/pid\nAuthenticationMethods publickey\nSetEnv HOME={folder}\n"
    )
    (folder / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/client "$@"\n')
    (folder / "ssh").chmod(0o755)
    apart = ["unshare", "--pid", "--kill-child"]
    with subprocess.Popen([*apart, shutil.which("sshd"), "-Df", folder / "server"]) as server:
        try:
            until((folder / "pid").exists)
            yield
        finally:
            server.kill()

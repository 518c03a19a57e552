"""A webhook on loopback."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOKEN = "T0-letmein"


class Hook(ThreadingHTTPServer):
    """It gives the `answers` in turn, and then 200."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/{TOKEN}"
        self.answers, self.got, self.headers = [], [], []
        self.hung_up = threading.Event()

    @property
    def events(self):
        return [notification["event"] for notification in self.got]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        hook = self.server
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        answer = hook.answers.pop(0) if hook.answers else 200
        hook.headers.append(self.headers)
        hook.got.append(json.loads(body or "null"))
        if answer == "drips":
            return self._drip()
        self.send_response(answer, f"no {self.path} here")
        self.send_header("Location", f"{hook.url}/moved")
        return self.end_headers()

    do_GET = do_POST  # noqa: N815

    def _drip(self):
        try:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nX-Slow: ")
            while not self.server.hung_up.wait(0.05):
                self.wfile.write(b"x")
        except OSError:
            self.server.hung_up.set()

    def log_message(self, *_):
        pass


@contextmanager
def webhook():
    with Hook() as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield server
        finally:
            server.hung_up.set()
            server.shutdown()

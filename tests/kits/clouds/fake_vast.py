"""A stand-in for Vast.ai, with its rates, pages, lag and errors, and a ledger of what it bills.

    python -m tests.kits.clouds.fake_vast [--speed 1] [--load 5] [--no-machines]

prints a provider's table for a shape file, and serves until Ctrl-C.  Its machines need root.  A POST
to the printed address steers it:

    /fake/ledger              all rentals with their costs, and all refused requests
    /fake/outbid/ID           also: wake, stop, offline, reboot, rewrite_keys
    /fake/end_in/ID?seconds=60   move a rental's end date
    /fake/set?outage="503"    any attribute of `FakeVast`, as JSON

Without a rack it listens on loopback.  With one it listens on the rack's own bridge, which the
machines must reach to destroy themselves.
"""

import argparse
import json
import operator
import random
import re
import secrets
import signal
import tempfile
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from tests.kits.clouds import vast_container, vast_schema
from tests.kits.clouds.rack import Rack
from tests.kits.waiting import DEADLINE_S

KEY = "fake-account-key-0123456789abcdef"
EXPIRED = "Session expired. Please log in again."
NO_SESSION = "Your key lacks proper privileges: log in using Two Factor Authentication"
INTERVALS = {"create": 4.5, "destroy": 3.0, "list": 1.0}
PENALTY, SEARCHES_A_MINUTE = 12.0, 10
ROUTES = {
    "search": "POST /api/v0/bundles/",
    "create": r"PUT /api/v0/asks/(\d+)/",
    "list": "GET /api/v1/instances/",
    "destroy": r"DELETE /api/v0/instances/(\d+)/",
    "attach": r"POST /api/v0/instances/(\d+)/ssh/",
    "manage": r"PUT /api/v0/instances/(\d+)/",
    "show": r"GET /api/v0/instances/(\d+)/",
    "logs": r"PUT /api/v0/instances/request_logs/(\d+)/",
    "user": "GET /api/v0/users/current/",
}
OPERATORS = {
    "eq": operator.eq, "gte": operator.ge, "lte": operator.le,
    "in": lambda found, wanted: found in wanted, "notin": lambda found, wanted: found not in wanted,
}  # fmt: skip


def offer(number, **changes):
    """An offer on a host of its own.  A higher number costs more."""
    return {
        "id": 1000 + number, "machine_id": 500 + number, "gpu_name": "RTX 4090", "num_gpus": 1,
        "gpu_ram": 24564, "cpu_cores_effective": 16.0, "cpu_ram": 64000, "cuda_max_good": 12.8,
        "disk_space": 200.0, "inet_down": 800.0, "inet_up": 400.0, "reliability": 0.99,
        "verification": "verified", "direct_port_count": 50, "duration": 30 * 86400.0,
        "dph_base": 0.30 + number / 1000, "min_bid": 0.15 + number / 1000, "storage_cost": 0.18,
        "inet_down_cost": 0.004, "inet_up_cost": 0.004, "geolocation": "Sweden, SE",
        "compute_cap": 890,
        "gpu_arch": "nvidia", "cpu_arch": "amd64", "external": False, "rentable": True, "rented": False,
        **changes,
    }  # fmt: skip


def refusal(status, error, message):
    return status, {"success": False, "error": error, "msg": message}


class MachineRecord:
    """One instance.  Its GPU is billed while it runs, and its disk unless its host is offline."""

    is_listed: bool = True
    """False for an instance that exists, but that a faulty listing omits."""

    def __init__(self, number, offered, request, account=1):
        self.account = account
        self.id, self.offer, self.request = number, offered, request
        self.label, self.key = request.get("label"), secrets.token_hex(16)
        self.gpu_price = request.get("price") or offered["dph_base"]
        self.disk_price = offered["storage_cost"] * request["disk"] / 720
        self.began, self.ended, self.destroyed_by = time.time(), None, None
        self.end_date = offered.get("end_date") or self.began + offered["duration"]
        self.status, self.message, self.intended = None, None, "running"
        self.box, self.ports, self.keys = None, {}, []
        self.lock, self.is_gone = threading.RLock(), threading.Event()
        self._billed, self._since = 0.0, self.began
        self.history = []
        """Each status with its time."""

    def cost(self):
        is_free = self.ended or self.status == "offline"
        rate = 0 if is_free else self.disk_price + self.gpu_price * (self.status == "running")
        return self._billed + rate * (time.time() - self._since) / 3600

    def becomes(self, status, message=None):
        self._billed, self._since = self.cost(), time.time()
        self.status, self.message = status, message
        self.history.append((self._since, status))

    def row(self, host):
        mapped = self.ports.items() if self.status == "running" else ()
        return {
            "id": self.id, "label": self.label, "actual_status": self.status,
            "intended_status": self.intended, "status_msg": self.message,
            "machine_id": self.offer["machine_id"], "public_ipaddr": f"{host}\n",
            "ports": {
                f"{inner}/tcp": [{"HostIp": "0.0.0.0", "HostPort": str(port.number)}]
                for inner, port in mapped
            } or None,
            "start_date": self.began, "end_date": self.end_date,
            "is_bid": "price" in self.request, "dph_base": self.gpu_price,
            "dph_total": self.gpu_price + self.disk_price, "storage_total_cost": self.disk_price,
            "image_uuid": self.request["image"], "onstart": self.request.get("onstart", ""),
        }  # fmt: skip


class FakeVast(ExitStack):
    """`speed` multiplies all rates.  The attributes may be changed at any time."""

    def __init__(self, rack=None, speed=1.0, load=0.0, lag=0.0, offers=None):
        super().__init__()
        self.rack, self.speed = rack, speed
        self.load, self.lag = load, lag
        """Seconds for which an image loads, and by which listings are behind."""
        self.offers = [offer(number) for number in range(60)] if offers is None else offers
        self.credit = 100.0
        self.outage = None
        """"503" for all requests; "empty" or "no list" for reads."""
        self.loses = {}
        """By endpoint, the share of requests that are carried out but not answered."""
        self.taken = 0
        """So many of the next offers go to somebody else just before they are rented."""
        self.rises = []
        """The hosts of the next rentals multiply their prices by these, just before the order."""
        self.quota, self.rows = 20_000, 0
        """How many rows the searches of a day may return, and how many they have."""
        self.retry_after = {}
        """By endpoint, the `Retry-After` with which its next request is refused."""
        self.gpus_taken = set()
        """The ids of stopped instances whose GPUs somebody else has rented; see `free_gpus`."""
        self.key, self.accounts, self.restricted = KEY, {}, []
        """The key of account 1; further keys with their accounts; the keys without `user_read`."""
        self.sessions = None
        """With two-factor login: the keys of its sessions.  `key` then only searches."""
        self.expired = []
        """The keys whose login has expired.  Any may be among them, also `key` or a machine's."""
        self.broken_hosts = {}
        """By `machine_id`, the message with which its containers never get further."""
        self.replies = {}
        """By endpoint, a status and an answer that it gives without doing anything."""
        self.image_login = None
        """What the images `private/...` need."""
        self.log = None
        """If set, no sshd starts, and this is the log of each container."""
        self.host_env = {}
        """By `machine_id`, further variables of its containers."""
        self.prepare, self.env, self.onstart_delay = "", {}, 0.0
        """A script that changes all images, their variables, and how long sshd is ahead."""
        self.rentals, self.requests, self.faults = {}, [], []
        self.throttled, self.lost = Counter(), Counter()
        self.chance, self._lock = random.Random(0), threading.RLock()
        self._allowed_at, self._searches = defaultdict(float), []
        self.host = rack.gateway if rack else "127.0.0.1"
        server = self.enter_context(_Server((self.host, 0), _Handler))
        server.fake, self.url = self, f"http://{self.host}:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self._workers = []
        self.callback(self._end_all)
        self.callback(server.shutdown)

    # -- for tests --------------------------------------------------------------------------------

    def settings(self):
        """The arguments of `VastProvider` that lead here."""
        return {"url": self.url, "rate_factor": self.speed, "settle_time": 60 / self.speed}

    def table(self):
        """The same as lines of a shape file."""
        return "".join(f"{key} = {json.dumps(value)}\n" for key, value in self.settings().items())

    def existing(self):
        return [rental for rental in [*self.rentals.values()] if not rental.ended]

    def running(self):
        return [rental for rental in self.existing() if rental.status == "running"]

    def cost(self):
        return sum(rental.cost() for rental in [*self.rentals.values()])

    def calls(self, endpoint):
        return [body for name, body in self.requests if name == endpoint]

    def ledger(self):
        fields = "id", "label", "status", "began", "ended", "destroyed_by"
        rentals = [
            {**{name: getattr(rental, name) for name in fields}, "cost": rental.cost()}
            for rental in [*self.rentals.values()]
        ]
        refused = {"throttled": self.throttled, "lost": self.lost, "faults": self.faults}
        return {"cost": self.cost(), "rentals": rentals, **refused}

    def outbid(self, number):
        self.rentals[number].offer["min_bid"] = 1.1 * self.rentals[number].gpu_price
        self._halt(self.rentals[number], "exited")

    def stop(self, number):
        self.rentals[number].intended = "stopped"
        self._halt(self.rentals[number], "exited")

    def end_in(self, number, seconds):
        """Move the end date of a rental and of its offer, as the passing of time or an extension by
        the host does.  At that date the instance is stopped.  It keeps its disk, and cannot start
        unless the date is moved again.
        """
        rental = self.rentals[number]
        rental.end_date = rental.offer["end_date"] = date = time.time() + seconds

        def expire():
            if not rental.is_gone.wait(seconds) and rental.end_date == date:
                self.stop(number)

        if seconds > 0:
            self._work(expire)
        else:
            expire()

    def free_gpus(self, number):
        """A start that has waited for them happens now."""
        self.gpus_taken.discard(number)
        if self.rentals[number].status == "scheduling":
            self._start_again(self.rentals[number])

    def offline(self, number):
        self._halt(self.rentals[number], "offline")

    def wake(self, number):
        with (rental := self.rentals[number]).lock:
            if not rental.ended:
                if rental.box:
                    rental.box.power_on()
                rental.becomes("running")

    def reboot(self, number):
        self._halt(self.rentals[number], "rebooting")
        self.wake(number)

    def rewrite_keys(self, number):
        """Only the keys that were attached through the API stay."""
        with (rental := self.rentals[number]).lock:
            rental.box.run(": >~/.ssh/authorized_keys")
            for key in rental.keys:
                rental.box.authorize(key)

    # -- machines ---------------------------------------------------------------------------------

    def _work(self, function, *arguments):
        worker = threading.Thread(target=function, args=arguments, daemon=True)
        worker.start()
        self._workers.append(worker)  # Only a thread that has started can be joined.

    def _boot(self, rental):
        image, began = rental.request["image"], time.monotonic()
        is_let_in = self.image_login and rental.request.get("image_login") == self.image_login
        if image.startswith("missing/") or (image.startswith("private/") and not is_let_in):
            rental.becomes("loading", f"Error response from daemon: pull access denied for {image}")
            return
        if message := self.broken_hosts.get(rental.offer["machine_id"]):
            rental.becomes("created" if "OCI" in message else "loading", message)
            return
        for layer in range(4):
            rental.becomes("loading", f"layer{layer}: Pull complete\n")
            if rental.is_gone.wait(began + self.load * (layer + 1) / 4 - time.monotonic()):
                return
        with rental.lock:
            if not rental.ended and rental.status == "loading":
                self._start(rental)

    def _start(self, rental):
        request = rental.request
        for inner in (22, *(int(name.split(":")[1]) for name in request.get("env", ()))):
            rental.ports[inner] = vast_container.MappedPort(self.host, inner, lambda: rental.box)
        env = {
            "CONTAINER_ID": rental.id, "CONTAINER_API_KEY": rental.key, "PUBLIC_IPADDR": self.host,
            **{f"VAST_TCP_PORT_{inner}": port.number for inner, port in rental.ports.items()},
            **self.env, **self.host_env.get(rental.offer["machine_id"], {}),
        }  # fmt: skip
        if self.rack and self.log is None:
            rental.box = vast_container.boot(
                self.rack, request["image"], request.get("onstart", ""), env, self.prepare,
                self.onstart_delay,
            )  # fmt: skip
            for key in rental.keys:
                rental.box.authorize(key)
        rental.becomes("running", f"success, running {request['image']}/ssh")

    def _halt(self, rental, status):
        with rental.lock:
            rental.becomes(status)
            if rental.box:
                rental.box.power_off()
            for port in rental.ports.values():
                port.cut()

    def _remove(self, rental):
        rental.is_gone.set()
        with rental.lock:
            for port in rental.ports.values():
                port.close()
            if rental.box:
                rental.box.remove()

    def _authorize(self, rental, key):
        with rental.lock:
            rental.keys.append(key)
            if rental.box and not rental.ended:
                rental.box.authorize(key)

    def _end_all(self):
        for rental in self.rentals.values():
            self._remove(rental)
        for worker in self._workers:
            worker.join(DEADLINE_S)
        for rental in self.rentals.values():
            self._remove(rental)

    # -- the API ----------------------------------------------------------------------------------

    def answer(self, method, path, query, body, key):
        """The status, the answer and maybe headers.  None: the connection is closed instead."""
        if path.startswith("/fake/"):
            return 200, self._steer(path.split("/")[2:], query)
        if path == "/uploads/log":
            self.faults += ["the storage of logs has got a key"] * bool(key)
            return 200, self.log or ""
        matches = ((name, re.fullmatch(form, f"{method} {path}")) for name, form in ROUTES.items())
        name, found = next(((name, found) for name, found in matches if found), (None, None))
        if name is None:
            self.faults.append(f"{method} {path}: no such endpoint")
            return 404, "Not Found"
        numbers = [int(number) for number in found.groups()]
        with self._lock:
            self.requests.append((name, body))
            if name in self.replies:
                return self.replies[name]
            reply = self._refusal(name, numbers, key)
            reply = reply or getattr(self, f"_{name}")(*numbers, query=query, body=body, key=key)
            is_lost = reply[0] == 200 and self.chance.random() < self.loses.get(name, 0)
            self.lost[name] += is_lost
        if name != "show":  # The schema lacks its null, which the official client knows.
            self.faults += vast_schema.faults_of(method, path, query, body, *reply[:2])
        return None if is_lost else reply

    def _steer(self, words, query):
        if words[0] == "set":
            for name, value in query.items():
                setattr(self, name, json.loads(value))
            self.broken_hosts = {int(host): text for host, text in self.broken_hosts.items()}
        elif words[0] == "end_in":
            self.end_in(int(words[1]), float(query["seconds"]))
        elif words[0] in {"outbid", "stop", "offline", "wake", "reboot", "rewrite_keys"}:
            getattr(self, words[0])(int(words[1]))
        return self.ledger()

    def _refusal(self, name, numbers, key):
        if self.outage == "503":
            return 503, "Service Unavailable"
        own = self.rentals.get(numbers[0]) if name in {"destroy", "manage"} else None
        if key in self.expired:
            return 404, {"success": False, "msg": EXPIRED}
        if key == self.key and self.sessions is not None and name != "search":
            return 401, {"success": False, "msg": NO_SESSION}
        if key not in {self.key, own and own.key, *(self.sessions or ()), *self.accounts}:
            return refusal(404 if name == "search" else 401, "auth_error", "Invalid user key")
        if name == "user" and key in self.restricted:
            return refusal(401, "auth_error", "Your key lacks the permission user_read")
        if name == "search" and self.rows >= self.quota:
            self.throttled[name] += 1
            reset = {"X-RateLimit-Reset": int(time.time() // 86400 + 1) * 86400}
            return *refusal(429, "search_quota_exceeded", "Daily search quota exceeded"), reset
        if name in self.retry_after:
            self.throttled[name] += 1
            return 429, "API requests too frequent", {"Retry-After": self.retry_after.pop(name)}
        if self._is_too_soon(name, key):
            self.throttled[name] += 1
            return 429, "API requests too frequent"
        return None

    def _is_too_soon(self, name, key):
        now = time.monotonic() * self.speed
        if name == "search":
            self._searches = [at for at in self._searches if at > now - 60]
            is_too_soon = len(self._searches) >= SEARCHES_A_MINUTE
            self._searches += [now] * (not is_too_soon)
            return is_too_soon
        is_too_soon = now < self._allowed_at[name, key]
        if not is_too_soon:
            self._allowed_at[name, key] = now + INTERVALS.get(name, 0)
        elif name == "create":
            self._allowed_at[name, key] = now + PENALTY
        return is_too_soon

    def _free_offers(self):
        rented = {rental.offer["id"] for rental in self.existing()}
        free = [one for one in self.offers if one["id"] not in rented]
        for one in free:
            if one.get("end_date"):
                one["duration"] = one["end_date"] - time.time()
        return [one for one in free if one["duration"] > 0]

    def _search(self, body, **_):
        if self.outage == "no list":
            return 200, {}
        rows = []
        for one in [] if self.outage else self._free_offers():
            disk = one["storage_cost"] * body.get("allocated_storage", 8) / 720
            base = one["min_bid"] if body.get("type") == "bid" else one["dph_base"]
            row = {**one, "dph_base": base, "dph_total": base + disk, "storage_total_cost": disk}
            fields = {**row, "verified": row["verification"] == "verified"}
            fields["geolocation"] = (row["geolocation"] or "")[-2:]  # It compares the country.
            if "cuda_max_good" in body and "compute_cap" not in body and one["compute_cap"] >= 900:
                continue  # As users of the real search have reported.
            filters = ((name, test) for name, test in body.items() if isinstance(test, dict))
            if all(OPERATORS[op](fields[n], v) for n, test in filters for op, v in test.items()):
                rows.append(row)
        for name, direction in reversed(body.get("order", ())):
            rows.sort(key=operator.itemgetter(name), reverse=direction == "desc")
        del rows[body.get("limit", 64) :]
        self.rows += len(rows)
        return 200, {"offers": rows}

    def _seen_with(self, key):
        """The instances of its account."""
        account = self.accounts.get(key, 1)
        return {
            one.id: one for one in self.rentals.values() if key == one.key or one.account == account
        }

    def _create(self, number, body, key, **_):
        if KEY in json.dumps(body):
            self.faults.append("a create has the key of the account")
        too_long = len(body.get("label", "")) > 256 or len(body.get("onstart", "")) > 4048
        if too_long or body["disk"] < 8 or body.get("runtype") != "ssh_direct":
            return refusal(400, "invalid_args", "error 400/3467: Invalid args")
        if self.credit <= 0:
            return refusal(400, "insufficient_credit", "Your account lacks credit")
        offered = next((one for one in self._free_offers() if one["id"] == number), None)
        if offered and self.taken:
            self.taken -= 1
            self.offers.remove(offered)
            return refusal(410, "no_such_ask", f"error 410/3907: no_such_ask {number}")
        if offered is None:
            return refusal(404, "invalid_args", f"error 404/3603: no_such_ask {number}")
        if self.rises:
            offered["min_bid" if "price" in body else "dph_base"] *= self.rises.pop(0)
        if body.get("price", offered["min_bid"]) < offered["min_bid"]:
            return refusal(400, "invalid_price", "The bid is too low")
        rental = MachineRecord(7000 + len(self.rentals), offered, body, self.accounts.get(key, 1))
        self.rentals[rental.id] = rental
        self._work(self._boot, rental)
        return 200, {"success": True, "new_contract": rental.id, "instance_api_key": rental.key}

    def _list(self, query, key, **_):
        if self.outage == "no list":
            return 200, {"success": True}
        then, after = time.time() - self.lag, int(query.get("after_token", 0))
        shown = [
            rental
            for rental in ([] if self.outage else self._seen_with(key).values())
            if rental.began <= then < (rental.ended or float("inf")) and rental.id > after
            if rental.is_listed
        ]
        page = shown[: min(int(query.get("limit", 25)), 25)]
        token = str(page[-1].id) if len(shown) > len(page) else None
        rows = [rental.row(self.host) for rental in page]
        return 200, {"success": True, "instances": rows, "next_token": token}

    def _destroy(self, number, key, **_):
        rental = self._seen_with(key).get(number)
        if rental is None or rental.ended:
            return refusal(404, "not_found", "Instance not found")
        rental.becomes(rental.status)
        rental.ended, rental.destroyed_by = (
            time.time(),
            "itself" if key == rental.key else "account",
        )
        self._work(self._remove, rental)
        return 200, {"success": True}

    def _attach(self, number, body, key, **_):
        rental = self._seen_with(key).get(number)
        if rental is None or rental.ended:
            return refusal(404, "not_found", "Instance not found")
        if body["ssh_key"] in rental.keys:
            return 200, {"success": False, "msg": "The instance has this key already"}
        self._work(self._authorize, rental, body["ssh_key"])
        return 200, {"success": True}

    def _manage(self, number, body, key, **_):
        rental = self._seen_with(key).get(number)
        if rental is None or rental.ended:
            return refusal(404, "no_such_instance", "Instance not found")
        if body["state"] == "stopped":
            rental.intended = "stopped"
            self._work(self._halt, rental, "exited")
        elif self.credit <= 0:
            return refusal(400, "insufficient_credit", "Your account lacks credit")
        elif rental.end_date <= time.time():  # The documentation does not give this answer's text.
            return refusal(400, "invalid_args", "The instance has expired")
        elif number in self.gpus_taken:
            rental.intended = "running"
            rental.becomes("scheduling")
        elif rental.intended != "running" or rental.status == "scheduling":
            rental.intended = "running"
            self._work(self._start_again, rental)
        return 200, {"success": True}

    def _start_again(self, rental):
        """With other outer ports."""
        with rental.lock:
            for inner, port in [*rental.ports.items()] if not rental.ended else ():
                rental.ports[inner] = vast_container.MappedPort(
                    self.host, inner, lambda: rental.box
                )
                port.close()
            self.wake(rental.id)

    def _show(self, number, key, **_):
        rental = self._seen_with(key).get(number)
        return 200, {"instances": rental.row(self.host) if rental and not rental.ended else None}

    def _logs(self, _number, **_):
        return 200, {"success": True, "result_url": f"{self.url}/uploads/log"}

    def _user(self, key, **_):
        account = self.accounts.get(key, 1)
        return 200, {"id": account, "balance": 0, "credit": self.credit - self.cost()}


class _Server(ThreadingHTTPServer):
    request_queue_size = 128


class _Handler(BaseHTTPRequestHandler):
    def _serve(self):
        fake, place = self.server.fake, urlsplit(self.path)
        size = int(self.headers.get("Content-Length") or 0)
        if len(data := self.rfile.read(size)) < size:  # Its sender was killed.
            return
        key = self.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            body, query = json.loads(data or "null"), dict(parse_qsl(place.query))
            if size and self.headers.get("Content-Type") != "application/json":
                fake.faults.append(f"{self.path}: its body is not declared as JSON")
            reply = fake.answer(self.command, place.path, query, body, key)
        except Exception as error:
            fake.faults.append(f"{self.command} {self.path}: {error!r}")
            reply = 500, "Internal Server Error"
        if reply is not None:
            status, answer, *headers = reply
            data = (answer if isinstance(answer, str) else json.dumps(answer)).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            if not isinstance(answer, str):
                self.send_header("Content-Type", "application/json")
            for name, value in dict(*headers).items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(data)

    do_GET = do_POST = do_PUT = do_DELETE = _serve  # noqa: N815

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *_):
        pass


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--speed", type=float, default=1, help="multiplies all rates")
    parser.add_argument("--load", type=float, default=5, help="seconds for which an image loads")
    parser.add_argument("--lag", type=float, default=1, help="seconds that listings are behind")
    parser.add_argument("--no-machines", action="store_true", help="only the API; needs no root")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        rack = None if options.no_machines else stack.enter_context(Rack(folder))
        fake = stack.enter_context(FakeVast(rack, options.speed, options.load, options.lag))
        print(f"# export VAST_API_KEY={KEY}\n[providers.vast]\n{fake.table()}", flush=True)
        threading.Event().wait()


if __name__ == "__main__":
    main()

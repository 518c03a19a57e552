"""EC2 on loopback: moto's server, behind a layer that adds what moto lacks.

    with Rack(folder) as rack, FakeEc2(rack) as cloud:
        subprocess.run(["cluster-reconciler", "up"], env=os.environ | cloud.variables)

Each instance is a box of the rack, and no address that moto invents leaves the layer.  Without a
rack nothing boots, and the addresses are those that are reserved for documents.

`python -m tests.kits.clouds.fake_ec2` serves until it gets TERM.  It prints the variables that lead to it,
and takes orders: `curl -d 'preempt i-...' URL/fake`; see `FakeEc2.obey`.
"""

import base64
import functools
import json
import logging
import os
import re
import secrets
import shlex
import signal
import sys
import tempfile
import threading
import time
import warnings
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import parse_qsl
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import yaml

from tests.kits.clouds.rack import Rack
from tests.kits.ssh.hosts import lacks, make_bridge
from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S

REGION, KEY_ID, SECRET = "us-east-1", "FAKEKEYFOREC2TESTS", "fake-secret-for-ec2-tests"
OTHER_KEY_ID = "FAKEKEYOFANOTHERACCOUNT"
PAGE = Path(__file__).resolve().parents[3] / "docs/reference/machines/ec2.md"
PRICES = {
    "t2.micro": 0.0116, "t3.micro": 0.0104, "t3a.micro": 0.0094, "m5.large": 0.096,
    "m7i.large": 0.1008, "m6g.large": 0.077, "c5.large": 0.085, "g4dn.xlarge": 0.526,
    "g5.xlarge": 1.006, "g6.xlarge": 0.8048, "g5g.xlarge": 0.42, "g4dn.12xlarge": 3.912,
}  # fmt: skip
GB_MONTH, PUBLIC_IP, SPOT_SHARE = 0.08, 0.005, 0.4
UBUNTU = "/aws/service/canonical/ubuntu/server/24.04/stable/current/{}/hvm/ebs-gp3/ami-id"
DRIVERS = "/aws/service/deeplearning/ami/{}/base-oss-nvidia-driver-gpu-ubuntu-24.04/latest/ami-id"
IMAGES = {
    UBUNTU.format("amd64"): ("ubuntu-noble-24.04-amd64-server", "x86_64", 8),
    UBUNTU.format("arm64"): ("ubuntu-noble-24.04-arm64-server", "arm64", 8),
    DRIVERS.format("x86_64"): ("Deep Learning Base GPU AMI (Ubuntu 24.04)", "x86_64", 75),
    DRIVERS.format("arm64"): ("Deep Learning ARM64 Base GPU AMI (Ubuntu 24.04)", "arm64", 60),
}
SOME_HOST_KEY = f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{'A' * 43}"
STATES = {
    "pending": 0, "running": 16, "shutting-down": 32, "terminated": 48, "stopping": 64,
    "stopped": 80,
}  # fmt: skip
METADATA, METADATA_PORT = "169.254.169.254", 8169
"""A box is never given the first: its user data gets this port of its own loopback instead."""
METADATA_SERVER = f"""import os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        is_right = self.path == "/latest/api/token"
        self.reply(200 if is_right and self.headers["X-aws-ec2-metadata-token-ttl-seconds"] else 400)

    def do_GET(self):
        is_due = self.path == "/latest/meta-data/spot/instance-action" and os.path.exists("/run/due")
        has_token = self.headers["X-aws-ec2-metadata-token"] == "token"
        self.reply(401 if not has_token else 200 if is_due else 404)

    def reply(self, status):
        self.send_response(status)
        self.end_headers()
        notice = b'{{"action": "terminate", "time": "2030-01-01T00:02:00Z"}}'
        self.wfile.write(b"token" if self.command == "PUT" else notice * (status == 200))

HTTPServer(("127.0.0.1", {METADATA_PORT}), Handler).serve_forever()
"""
NAMESPACE = re.compile(r' xmlns="[^"]*"')


def documented_policy():
    policy = json.loads(re.search(r"```json\n(.*?)```", PAGE.read_text(), re.DOTALL)[1])
    return {action for statement in policy["Statement"] for action in statement["Action"]}


def explicit_deny(action, resource):
    """The message of a denial by the account's organisation, for a role with a long name."""
    return (
        "You are not authorized to perform this operation. User: arn:aws:sts::111122223333:"
        f"assumed-role/{'r' * 64}/{'s' * 64} is not authorized to perform: {action} on resource: "
        f"arn:aws:ec2:{REGION}:111122223333:{resource}/* with an explicit deny in a service "
        "control policy. Encoded authorization failure message: x"
    )


@functools.cache
def _moto_port():
    """One server for the process.  Each fake has an account of its own there."""
    starts_server("moto")
    if find_spec("moto") is None:
        lacks("moto (the extra test-clouds)")
    os.environ.setdefault("MOTO_EC2_LOAD_DEFAULT_AMIS", "false")
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import moto.ec2.models  # noqa: F401
        from moto.server import ThreadedMotoServer
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    return server.get_host_and_port()[1]


class Refusal(Exception):
    def __init__(self, code, text="the fake says so", status=400):
        self.code, self.text, self.status = code, text, status


class Instance:
    """One line of the ledger."""

    def __init__(self, name, request, zone, price):
        self.id, self.request, self.zone, self.price = name, request, zone, price
        self.type, self.is_spot = request["InstanceType"], _is_spot(request)
        self.limit = float(request.get("InstanceMarketOptions.SpotOptions.MaxPrice", "inf"))
        self.tags = {
            value: request[key.replace(".Key", ".Value")]
            for key, value in request.items()
            if re.fullmatch(r"TagSpecification\.1\.Tag\.\d+\.Key", key)
        }
        text = base64.b64decode(request["UserData"]).decode()
        assert text.startswith("#cloud-config\n") and len(text.encode()) <= 16384
        self.user_data = yaml.safe_load(text)
        self.state, self.reason, self.box, self.console = "pending", "", None, ""
        self.public = self.private = self.termination = ""
        self.has_aged_out = False
        self.made_at, self.began_at, self.ended_at = time.time(), None, None
        disk = sum(int(size) for key, size in request.items() if key.endswith(".VolumeSize"))
        self.disk_price, self.stops = disk * GB_MONTH / 730, []
        """The second has the times of each stop and of the start after it."""

    @property
    def cost(self):
        """By the second.  EC2's minimum of a minute would drown the rest in a test."""
        end = self.ended_at or time.time()
        off = sum((start or end) - stop for stop, start in self.stops)
        return self.began_at and (
            (self.price * (end - self.began_at - off) + self.disk_price * off) / 3600
        )


class FakeEc2(ExitStack):
    def __init__(self, rack=None):
        super().__init__()
        self._moto, self.rack = _moto_port(), rack
        # An empty bridge reserves the range, and swallows what this machine sends there.
        self._private_network = rack and make_bridge(self)[1]
        self.account = f"1{secrets.randbelow(10**11):011}"
        self.instances, self.calls, self.used = {}, Counter(), set()
        self.allowed = documented_policy()
        self.prices, self.spot_prices = dict(PRICES), {}
        """The second is by (type, zone)."""
        self.no_capacity = set()
        """Types, zones, or pairs of both."""
        self.launch_failure = lambda instance: ""
        """Returns the state reason with which EC2 ends an instance that it has accepted, or ""."""
        self.forbids_unencrypted = False
        self.quotas = defaultdict(lambda: 1000)
        """vCPUs by the first letter of a type: "g", "p", or else "standard"."""
        self.faults = defaultdict(list)
        """By operation, for its next calls: a Refusal, "lost" for a reply that never arrives, or
        the status and the text of a reply that comes in place of the call."""
        self.lag = self.boot_time = self.console_delay = self.shutdown_time = 0.0
        self.on_boot = lambda instance: None
        self._tokens, self._boots, self._lock = {}, [], threading.RLock()
        self._closing = threading.Event()
        self.images = {}
        self._connect_default_vpc()
        self.parameters = {name: self.add_image(*image) for name, image in IMAGES.items()}
        server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        server.cloud, self.url = self, f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.callback(self._end_all)
        self.callback(server.server_close)
        self.callback(server.shutdown)
        self.variables = {
            "AWS_ENDPOINT_URL": self.url, "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "no_proxy": "127.0.0.1",
        }  # fmt: skip

    # -- for tests --------------------------------------------------------------------------------

    @property
    def backend(self):
        """moto's own view, for what the account's owner does by hand."""
        from moto.ec2.models import ec2_backends

        return ec2_backends[self.account][REGION]

    def _connect_default_vpc(self):
        vpc, gateway = self.backend.default_vpc.id, self.backend.create_internet_gateway().id
        self.backend.attach_internet_gateway(gateway, vpc)
        [table] = self.backend.describe_route_tables(filters={"vpc-id": [vpc]})
        self.backend.create_route(table.id, "0.0.0.0/0", gateway_id=gateway)

    def add_image(self, name, architecture="x86_64", size=8, more=""):
        image = self.backend.register_image(name=name).id
        self.images[image] = (
            f"<imageId>{image}</imageId><name>{name}</name><imageState>available</imageState>"
            f"<architecture>{architecture}</architecture><rootDeviceType>ebs</rootDeviceType>"
            "<rootDeviceName>/dev/sda1</rootDeviceName><blockDeviceMapping><item><deviceName>"
            f"/dev/sda1</deviceName><ebs><volumeSize>{size}</volumeSize></ebs></item><item>"
            "<deviceName>/dev/sdb</deviceName><virtualName>ephemeral0</virtualName></item>"
            f"</blockDeviceMapping>{more or '<platformDetails>Linux/UNIX</platformDetails>'}"
        )
        return image

    def billing(self):
        """The instances that cost money now."""
        return [one for one in [*self.instances.values()] if one.ended_at is None]

    def bill(self):
        return sum(one.cost or 0 for one in [*self.instances.values()])

    def move_spot_price(self, name, price):
        """EC2 takes an instance back whose limit the price has passed."""
        one = self.instances[name]
        self.spot_prices[one.type, one.zone] = price
        if price > one.limit:
            self.preempt(name)

    def serve_metadata(self, one):
        """For `on_boot`.  The box's /run/metadata.log has the requests."""
        server = f"setsid python3 -c {shlex.quote(METADATA_SERVER)}"
        one.box.run(f"{server} </dev/null >/run/metadata.log 2>&1 &")

    def announce(self, name):
        """The notice two minutes before `preempt`.  It needs `serve_metadata`."""
        self.instances[name].box.run("touch /run/due")

    def preempt(self, name):
        """EC2 shuts it down in order, so sshd and the nodes get TERM before the power goes."""
        one = self.instances[name]
        assert one.is_spot
        one.state, one.reason = "shutting-down", "Server.SpotInstanceTermination"
        if one.box is not None:
            one.box.run(f"kill $(ps -o pid= -u {one.box.user} -C sshd); sleep 0.5", check=False)
        self.end(name, "Server.SpotInstanceTermination")

    def end(self, name, reason):
        with self._lock:
            one = self.instances[name]
            if one.ended_at is None:
                one.state, one.reason, one.ended_at = "terminated", reason, time.time()
        if one.box is not None:
            one.box.remove()

    def age_out(self, name):
        """An hour after its end, EC2 omits an instance, without an error even if asked by id."""
        assert self.instances[name].ended_at
        self.instances[name].has_aged_out = True

    def obey(self, line):
        """`ledger`, `preempt ID`, `reboot ID`, `run ID COMMAND`, `lose OPERATION`, `deny ACTION`,
        `refuse OPERATION CODE [STATUS]`, `full TYPE|ZONE`, `quota g|p|standard N`, `set lag 5`."""
        match shlex.split(line):
            case ["preempt", name]:
                self.preempt(name)
            case ["reboot", name]:
                self.instances[name].box.reboot()
            case ["run", name, *command]:
                return self.instances[name].box.run(" ".join(command), check=False)
            case ["lose", operation]:
                self.faults[operation].append("lost")
            case ["refuse", operation, code, *status]:
                self.faults[operation].append(Refusal(code, status=int([*status, 400][0])))
            case ["deny", action]:
                self.allowed.discard(action)
            case ["full", what]:
                self.no_capacity.add(what)
            case ["quota", family, cpus]:
                self.quotas[family] = int(cpus)
            case ["set", "lag" | "boot_time" | "console_delay" | "shutdown_time" as name, seconds]:
                setattr(self, name, float(seconds))
            case words if words != ["ledger"]:
                return f"{self.obey.__doc__}\n"
        lines = [
            f"{one.id} {one.tags.get('Name')} {one.type} {one.zone} {one.state} {one.reason}\n"
            for one in [*self.instances.values()]
        ]
        return f"{''.join(lines)}${self.bill():.6f} so far; {dict(self.calls)}\n"

    # -- every request ----------------------------------------------------------------------------

    def answer(self, headers, body):
        """The status and the text; None for a lost reply."""
        key, service = re.search(r"Credential=(\w+)/\d+/[^/]+/([^/]+)", headers["Authorization"]).groups()  # fmt: skip
        target = headers.get("X-Amz-Target")
        request = json.loads(body) if target else dict(parse_qsl(body, keep_blank_values=True))
        operation = target.rpartition(".")[2] if target else request["Action"]
        account = self.account if key == KEY_ID else f"2{self.account[1:]}"
        forward = functools.partial(self._forward, headers, body, account)
        with self._lock:
            self.calls[operation] += 1
            fault = self.faults[operation].pop(0) if self.faults[operation] else None
        if isinstance(fault, tuple):
            return fault
        try:
            if key not in (KEY_ID, OTHER_KEY_ID):
                code = "AuthFailure" if service == "ec2" else "InvalidClientTokenId"
                raise Refusal(code, "the provided credentials could not be validated", 401)
            if isinstance(fault, Refusal):
                raise fault
            self._authorize(service, operation, request)
            if request.get("DryRun") == "true":
                raise Refusal("DryRunOperation", "Request would have succeeded", 412)
            own = getattr(self, f"_{re.sub('(?<=.)(?=[A-Z])', '_', operation).lower()}", None)
            text = own(request, forward) if own else forward()
        except Refusal as refusal:
            return refusal.status, _error_text(service, refusal)
        return None if fault == "lost" else (200, json.dumps(text) if target else text)

    def _authorize(self, service, operation, request):
        needed = [] if service == "sts" else [f"{service}:{operation}"]
        for prefix, action in (
            ("TagSpecification", "ec2:CreateTags"),
            ("InstanceMarketOptions", "iam:CreateServiceLinkedRole"),
            ("IamInstanceProfile", "iam:PassRole"),
        ):
            needed += [action] * any(key.startswith(prefix) for key in request)
        self.used.update(needed)
        sizes, encrypted = (
            sum(key.endswith(end) for key in request) for end in (".VolumeSize", ".Encrypted")
        )
        if self.forbids_unencrypted and encrypted < sizes:
            raise Refusal("UnauthorizedOperation", explicit_deny("ec2:RunInstances", "volume"), 403)
        for action in (action for action in needed if action not in self.allowed):
            code = "UnauthorizedOperation" if service == "ec2" else "AccessDeniedException"
            text = f"not authorized to perform: {action}. Encoded authorization failure message: "
            raise Refusal(code, text + "x" * 900, 403)

    def _forward(self, headers, body, account, without=None, more=""):
        body += more
        if without:
            body = "&".join(part for part in body.split("&") if not part.startswith(without))
        kept = {name: headers[name] for name in ("Authorization", "Content-Type")}
        with (
            self._lock,
            closing(HTTPConnection("127.0.0.1", self._moto, timeout=DEADLINE_S)) as moto,
        ):
            moto.request("POST", "/", body, kept | {"x-moto-account-id": account})
            answer = moto.getresponse()
            text = answer.read().decode()
        if answer.status != 200:
            code, said = (re.search(f"<{tag}>(.*?)</", text) for tag in ("Code", "Message"))
            raise Refusal(code[1] if code else "Moto", said[1] if said else text, answer.status)
        return NAMESPACE.sub("", text)

    # -- instances --------------------------------------------------------------------------------

    def _run_instances(self, request, forward):
        zone = self.backend.get_subnet(request["NetworkInterface.1.SubnetId"]).availability_zone
        with self._lock:
            token = request["ClientToken"], zone
            assert len(token[0]) <= 64
            if token not in self._tokens:
                price = self._admit(request, zone)
                # moto would look for the profile, and make a second instance for a spot request.
                text = forward(without=("IamInstanceProfile", "InstanceMarketOptions"))
                name = ElementTree.fromstring(text).findtext(".//instanceId")
                one = self.instances[name] = Instance(name, request, zone, price)
                self._tokens[token] = one, text
                boot = threading.Thread(target=self._boot, args=(one,), daemon=True)
                boot.start()
                self._boots.append(boot)
                return self._as_it_is(text, is_new=True)
            one, text = self._tokens[token]
            if one.request != request:
                raise Refusal("IdempotentParameterMismatch")
            if one.ended_at:
                raise Refusal("IdempotentInstanceTerminated")
            return self._as_it_is(text, is_new=True)

    def _admit(self, request, zone):
        """The price of all that the instance is billed for."""
        kind, is_spot = request["InstanceType"], _is_spot(request)
        held = [one.type for one in self.instances.values() if self._state(one) != "terminated"]
        used = sum(_cpus(one) for one in [*held, kind] if _family(one) == _family(kind))
        if used > self.quotas[_family(kind)]:
            raise Refusal("MaxSpotInstanceCountExceeded" if is_spot else "VcpuLimitExceeded")
        if self.no_capacity & {kind, zone, (kind, zone)}:
            raise Refusal("InsufficientInstanceCapacity", f"no {kind} in {zone}", 500)
        price = self.spot_price(kind, zone) if is_spot else self.prices.get(kind, 1.0)
        if price > float(request.get("InstanceMarketOptions.SpotOptions.MaxPrice", price)):
            raise Refusal("SpotMaxPriceTooLow")
        disk = sum(int(size) for key, size in request.items() if key.endswith(".VolumeSize"))
        return price + disk * GB_MONTH / 730 + PUBLIC_IP * _is_public(request)

    def _boot(self, one):
        """What cloud-init does with the user data, apart from installing packages."""
        if self._closing.wait(self.boot_time):
            return
        if reason := self.launch_failure(one):
            self.end(one.id, reason)
            return
        data, number = one.user_data, [*self.instances].index(one.id) % 250 + 2
        public, private, host_key = f"203.0.113.{number}", f"198.51.100.{number}", SOME_HOST_KEY
        if self.rack is not None:
            stops = one.request.get("InstanceInitiatedShutdownBehavior") != "terminate"
            script = "\n".join(shlex.join(line) for line in data.get("bootcmd", ()))
            script = script.replace(METADATA, f"127.0.0.1:{METADATA_PORT}")
            assert "169.254." not in script
            one.box = self.rack.boot(
                script,
                authorized_keys="\n".join(data["ssh_authorized_keys"]), user=data["user"]["name"],
                on_poweroff=lambda: (self.stop if stops else self.end)(
                    one.id, "Client.InstanceInitiatedShutdown"
                ),
            )  # fmt: skip
            public, host_key = one.box.ip, one.box.host_key
            inner = public.replace(self.rack.network, self._private_network)
            private = inner if _is_public(one.request) else public
        with self._lock:
            if one.state != "pending":
                self.end(one.id, "")
                return
            if one.box is not None and private != public:
                # As at EC2, the private address is the interface's first.  Only boxes reach it.
                lines = (f"ip address add {ip}/24 dev eth0" for ip in (private, public))
                one.box.run(" && ".join(["ip -4 address flush dev eth0", *lines]))
            self.on_boot(one)
            one.public, one.private = public * _is_public(one.request), private
            one.console = (
                "[    9.1] cloud-init: done\r\n-----BEGIN SSH HOST KEY KEYS-----\r\n"
                f"ssh-rsa AAAAB3NzaC1yc2E root@host\r\n{host_key} root@host\r\n"
                "-----END SSH HOST KEY KEYS-----\r\n"
            )
            one.state, one.began_at = "running", time.time()

    def _end_all(self):
        self._closing.set()
        for thread in self._boots:
            thread.join()
        for one in self.billing():
            self.end(one.id, "the fake has ended")

    def _state(self, one):
        is_ending = one.ended_at and time.time() < one.ended_at + self.shutdown_time
        return "shutting-down" if is_ending else one.state

    def _is_hidden(self, one):
        return one.has_aged_out or time.time() < one.made_at + self.lag

    def _as_it_is(self, text, *, is_new=False):
        """Puts our state and our addresses in place of moto's."""
        root = ElementTree.fromstring(text)
        for parent in [*root.iter("instancesSet")]:
            for item in [*parent]:
                one = self.instances[item.findtext("instanceId")]
                if self._is_hidden(one) and not is_new:
                    parent.remove(item)
                state = "pending" if is_new else self._state(one)
                ours = {
                    "instanceState": f"<code>{STATES.get(state, 96)}</code><name>{state}</name>",
                    "stateReason": one.reason and f"<code>{one.reason}</code>",
                    "ipAddress": one.public * (state == "running"),
                    "privateIpAddress": one.private,
                    "instanceLifecycle": "spot" * one.is_spot,
                    **_latest_launch(one),
                    **dict.fromkeys(("networkInterfaceSet", "dnsName", "privateDnsName"), ""),
                }
                item[:] = [part for part in item if part.tag not in ours] + [
                    ElementTree.fromstring(f"<{tag}>{inner}</{tag}>")
                    for tag, inner in ours.items()
                    if inner
                ]
        for reservations in root.iter("reservationSet"):
            reservations[:] = [one for one in reservations if len(one.find("instancesSet"))]
        return ElementTree.tostring(root, encoding="unicode")

    def _describe_instances(self, request, forward):
        with self._lock:
            return self._as_it_is(forward())

    def _shown(self, name):
        if not re.fullmatch("i-[0-9a-f]+", name):
            raise Refusal("InvalidInstanceID.Malformed")
        if name not in self.instances or self._is_hidden(self.instances[name]):
            raise Refusal("InvalidInstanceID.NotFound")
        return self.instances[name]

    def _terminate_instances(self, request, forward):
        one = self._shown(request["InstanceId.1"])
        with self._lock:  # moto fails at a second call.
            text = one.termination = one.termination or forward()
        self.end(one.id, "Client.UserInitiatedShutdown")
        return text

    def stop(self, name, reason="Client.UserInitiatedShutdown"):
        one = self.instances[name]
        if one.box is not None:
            one.box.power_off()
        with self._lock:
            if one.state == "running":
                one.state, one.reason = "stopped", reason
                one.stops.append([time.time(), None])

    def _stop_instances(self, request, forward):
        one = self._shown(request["InstanceId.1"])
        if one.is_spot:
            raise Refusal("UnsupportedOperation", "a one-time spot instance cannot be stopped")
        if one.state not in ("running", "stopped"):
            raise Refusal("IncorrectInstanceState")
        self.stop(one.id)
        return forward()

    def _start_instances(self, request, forward):
        one = self._shown(request["InstanceId.1"])
        if one.state != "stopped":
            raise Refusal("IncorrectInstanceState")
        if self.no_capacity & {one.type, one.zone, (one.type, one.zone)}:
            raise Refusal("InsufficientInstanceCapacity", f"no {one.type} in {one.zone}", 500)
        if one.box is not None:
            one.box.power_on()
        one.state, one.reason, one.stops[-1][1] = "running", "", time.time()
        return forward()

    def _get_console_output(self, request, forward):
        one = self._shown(request["InstanceId"])
        is_latest = request.get("Latest") == "true"
        if is_latest and _about(one.type).get("Hypervisor") == "xen":
            raise Refusal("UnsupportedOperation", "only for instances on Nitro")
        is_due = one.began_at and time.time() >= one.began_at + self.console_delay
        is_shown = is_due and (is_latest or _about(one.type).get("Hypervisor") == "xen")
        output = base64.b64encode(one.console.encode()).decode() if is_shown else ""
        return f"<Response><instanceId>{one.id}</instanceId><output>{output}</output></Response>"

    # -- images, prices and quotas ----------------------------------------------------------------

    def _get_parameter(self, request, forward):
        if request["Name"] not in self.parameters:
            raise Refusal("ParameterNotFound")
        return {"Parameter": {"Value": self.parameters[request["Name"]]}}

    def _describe_images(self, request, forward):
        if (image := self.images.get(request["ImageId.1"])) is None:
            raise Refusal("InvalidAMIID.NotFound")
        return f"<Response><imagesSet><item>{image}</item></imagesSet></Response>"

    def _get_products(self, request, forward):
        wanted = {one["Field"]: one["Value"] for one in request["Filters"]}
        assert wanted["regionCode"] == REGION
        if wanted.get("volumeApiName") == "gp3":
            products = [({}, GB_MONTH)]
        else:
            kinds = [kind for kind in self.prices if wanted.get("instanceType", kind) == kind]
            products = [({"instanceType": kind}, self.prices[kind]) for kind in kinds]
        listed = [
            {"product": {"attributes": attributes}, "terms": {"OnDemand": {
                "a": {"priceDimensions": {"b": {"pricePerUnit": {"USD": f"{one:.10f}"}}}}
            }}}
            for attributes, price in products
            for one in (0, price)  # The first is that of a reserved block.
        ]  # fmt: skip
        return {"PriceList": [*map(json.dumps, listed)]}

    def _describe_instance_types(self, request, forward):
        """The region has only the types with a price: moto would take seconds to tell of all."""
        listed = "".join(f"&InstanceType.{n}={kind}" for n, kind in enumerate(self.prices, 1))
        return forward(more="" if "InstanceType.1" in request else listed)

    def spot_price(self, kind, zone):
        return self.spot_prices.get((kind, zone), round(self.prices[kind] * SPOT_SHARE, 6))

    def _describe_spot_price_history(self, request, forward):
        kind = request["InstanceType.1"]
        items = "".join(
            f"<item><availabilityZone>{zone}</availabilityZone><timestamp>{request['StartTime']}"
            f"</timestamp><spotPrice>{self.spot_price(kind, zone)}</spotPrice></item>"
            for zone in (REGION + letter for letter in "abcdef" if kind in self.prices)
        )
        return f"<Response><spotPriceHistorySet>{items}</spotPriceHistorySet></Response>"

    def _get_service_quota(self, request, forward):
        families = {"L-DB2E81BA": "g", "L-3819A6DF": "g", "L-417A185B": "p", "L-7212CCBC": "p"}
        family = families.get(request["QuotaCode"], "standard")
        return {"Quota": {"QuotaName": f"{family} instances", "Value": self.quotas[family]}}


def _latest_launch(one):
    starts = [start for _, start in one.stops if start]
    return {"launchTime": datetime.fromtimestamp(starts[-1], UTC).isoformat()} if starts else {}


def _is_spot(request):
    return request.get("InstanceMarketOptions.MarketType") == "spot"


def _is_public(request):
    return request.get("NetworkInterface.1.AssociatePublicIpAddress") == "true"


def _family(kind):
    return kind[0] if kind[0] in "gp" else "standard"


def _about(kind):
    from moto.ec2.models.instance_types import INSTANCE_TYPES

    return INSTANCE_TYPES[kind]


def _cpus(kind):
    return _about(kind)["VCpuInfo"]["DefaultVCpus"]


def _error_text(service, refusal):
    error = f"<Error><Code>{refusal.code}</Code><Message>{escape(refusal.text)}</Message></Error>"
    if service == "ec2":
        return f"<Response><Errors>{error}</Errors><RequestID>1</RequestID></Response>"
    if service == "sts":
        return f"<ErrorResponse>{error}</ErrorResponse>"
    return json.dumps({"__type": refusal.code, "message": refusal.text})


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body, cloud = (
            self.rfile.read(int(self.headers["Content-Length"])).decode(),
            self.server.cloud,
        )
        if self.path == "/v1/token":  # The renewal of a session of `aws login`, which has ended.
            self.send_response(401)
            self.send_header("X-Amzn-ErrorType", "AccessDeniedException")
            self.end_headers()
            self.wfile.write(b'{"error": "TOKEN_EXPIRED", "message": "the fake says so"}')
            return
        answer = (
            (200, cloud.obey(body)) if self.path == "/fake" else cloud.answer(self.headers, body)
        )
        if answer is not None:
            self.send_response(answer[0])
            self.send_header("Content-Length", str(len(text := answer[1].encode())))
            self.end_headers()
            self.wfile.write(text)

    def log_message(self, *arguments):
        pass


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with tempfile.TemporaryDirectory() as folder, Rack(folder) as made, FakeEc2(made) as fake:
        print("export", *(f"{name}={value}" for name, value in fake.variables.items()))
        print(f"# pid {os.getpid()}, region {REGION}; curl -d help {fake.url}/fake", flush=True)
        signal.pause()

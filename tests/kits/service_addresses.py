"""Reads the addresses of services from a status, and sends requests to them."""

import json
from contextlib import closing
from http.client import HTTPConnection

from tests.kits.waiting import DEADLINE_S


def service_addresses(printed):
    """Return each node's `service_address` from the output of `status --json`."""
    nodes = json.loads(printed.splitlines()[-1])["nodes"]
    return {node["node"]: node["service_address"] for node in nodes}


def http_status(address, path="/"):
    with closing(HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status

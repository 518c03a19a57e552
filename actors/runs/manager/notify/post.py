"""Posts one notification, as a program that needs only the standard library.

This is a separate process because a thread cannot be interrupted during a name lookup or a slow
response.  The URL and then the JSON are read from stdin, because other users can see arguments.
The output never contains any part of the URL.
"""

import base64
import os
import signal
import ssl
import sys
from http.client import InvalidURL, responses
from urllib.error import HTTPError, URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

LIFE_S = 120
"""The seconds after which the process that posts a webhook kills itself, in case the reconciler has
died.  This is longer than any allowed delivery timeout.
"""


class _NoRedirects(HTTPRedirectHandler):
    """Keeps urllib from following HTTP redirects when it calls a webhook."""

    def redirect_request(self, *_: object, **__: object) -> None:
        """Refuse the redirect, so that urllib raises it as an error."""


def post(url: str, body: bytes) -> None:
    """POST the JSON body to the URL, without following redirects.  urllib's errors propagate."""
    # Set a User-Agent, because some services refuse urllib's default.
    headers = {"Content-Type": "application/json", "User-Agent": "cluster-reconciler"}
    parts = urlsplit(url)
    login, _, host = parts.netloc.rpartition("@")
    if login:
        headers["Authorization"] = f"Basic {base64.b64encode(unquote(login).encode()).decode()}"
    # The user has chosen this webhook URL, so the linter's warning about URLs does not apply.
    request = Request(parts._replace(netloc=host).geturl(), body, headers)  # noqa: S310
    build_opener(_NoRedirects).open(request).close()


def describe_failure(error: object) -> tuple[str, bool]:
    """Return a description of the error, and whether a retry may succeed."""
    if isinstance(error, HTTPError):
        cause = f"it answered {error.code} {responses.get(error.code, '')}".rstrip()
        if error.code < 400:
            return f"{cause}, and redirects are not followed", False
        return cause, error.code in {408, 429} or error.code >= 500
    if isinstance(error, URLError):
        return describe_failure(error.reason)
    if isinstance(error, ssl.SSLCertVerificationError):
        return "its certificate is not trusted, or is for another host", False
    if isinstance(error, ValueError | InvalidURL):
        return "its URL is not valid", False
    words = error.strerror if isinstance(error, OSError) else None
    return f"the request failed: {words or type(error).__name__}", True


if __name__ == "__main__":
    signal.alarm(LIFE_S)
    try:
        post(sys.stdin.buffer.readline().decode().strip(), sys.stdin.buffer.read())
    # Catch every error, because a traceback might reveal the webhook's secret URL.
    except Exception as error:  # noqa: BLE001
        why, may_pass = describe_failure(error)
        sys.stderr.write(why)
        sys.exit(os.EX_TEMPFAIL if may_pass else 1)

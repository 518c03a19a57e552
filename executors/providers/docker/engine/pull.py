"""Pulls one image in a thread, and reports its progress."""

import json
import re
import threading
from collections.abc import Callable
from http.client import HTTPException
from time import monotonic
from urllib.parse import urlencode

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.engine.api import Engine, Json, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.configuration import login_headers

REPORT_EVERY_S = 3.0
"""The minimum seconds between progress reports of an image pull.  In a long pull, the interval
grows to a tenth of the elapsed time.
"""
SILENCE_S = 1800.0
"""The read timeout of an image pull, in seconds.  It is long, because Podman sends nothing while it
unpacks.
"""
CHECK_THE_NAME = "check the image's name, and run `docker login` if it is private"

# Maps patterns in the error of an image pull to advice.  The first match wins, so specific causes
# come before the login pattern: Docker mentions a login in other errors too.
_ADVICE = {
    r"toomanyrequests|too many requests|rate limit|(http|status|code):? 429": (
        "the registry limits pulls; wait, or run `docker login` for a higher limit"
    ),
    r"no space left": "free up space on the engine's disk, for example with `docker image prune`",
    r"no matching manifest|no image found in": "name an image for the engine's processor",
    r"denied|unauthorized|authentication required|no basic auth|(manifest|name) unknown|not found"
    r"|(http|status|code):? 40[134]": CHECK_THE_NAME,
    r"x509|certificate|http response to https": (
        "the engine does not trust its registry; give the engine the registry's certificate"
    ),
    r"(http|status|code):? 5\d\d|unavailable|bad gateway": "the registry is down; try again later",
    r"connection (refused|reset)|no such host|timeout|deadline|dial tcp|\beof": (
        "the engine cannot reach its registry; check that it is up, and the engine's DNS and proxy"
    ),
}


def pull_error_advice(message: str, image: str) -> str:
    """Return advice for the user that fits Docker's or Podman's error about pulling `image`."""
    advice = (text for signs, text in _ADVICE.items() if re.search(signs, message, re.IGNORECASE))
    return next(advice, f"try `docker pull {image}`")


class ImagePull:
    """An image pull that starts in a thread when this object is created.  Closing the engine aborts
    it.
    """

    def __init__(self, engine: Engine, image: str, progress: Callable[[str], None]) -> None:
        self._engine, self._image, self._progress = engine, image, progress
        self.fault: str | None = None
        self.state = "reading its login"
        self._layers: dict[str, tuple[int, int]] = {}
        """The downloaded and total bytes of each layer."""
        self.thread = threading.Thread(target=self._run, name="docker-pull", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        """Download the image with the user's registry login, and store any error in
        `self.fault`.
        """
        began = monotonic()
        self._progress(f"pulling {self._image}")
        headers, no_login = login_headers(self._image)
        if no_login:
            self._progress(f"pulling {self._image} without a login, because {no_login}")
        self.state = "asking the registry"
        try:
            self._pull(headers, began)
        except (NoEngineAnswer, OSError, HTTPException, ValueError) as error:
            self.fault = f"the pull of {self._image} was interrupted: {error}"
        except ProviderError as error:
            advice = pull_error_advice(str(error), self._image)
            advice = no_login if no_login and advice == CHECK_THE_NAME else advice
            self.fault = f"the image {self._image} cannot be pulled: {error}; {advice}"
        else:
            self._progress(f"pulled {self._image} in {monotonic() - began:.0f} s")

    def _pull(self, headers: dict[str, str], began: float) -> None:
        """Have Docker or Podman download the image, and report its progress until it is done."""
        # Add ":latest" to a name without a tag.  Otherwise the engine would pull all tags.
        image = self._image if ":" in self._image.rpartition("/")[2] else f"{self._image}:latest"
        request, reported_at = f"POST /images/create?{urlencode({'fromImage': image})}", began
        with self._engine.stream(request, SILENCE_S, headers) as response:
            for line in filter(bytes.strip, response):
                self._handle_event(json.loads(line))
                if (now := monotonic()) - reported_at >= max(REPORT_EVERY_S, (now - began) / 10):
                    reported_at = now
                    self._progress(f"pulling {self._image}: {self.state}")
        # Check that the image now exists, since a truncated stream may look complete.
        self._engine.call(f"GET /images/{image}/json")

    def _handle_event(self, event: Json) -> None:
        """Update the image download's progress text from one of Docker's status messages.  Raise
        ProviderError if the message reports an error.
        """
        if error := event.get("error") or (event.get("errorDetail") or {}).get("message"):
            raise ProviderError(" ".join(error.split()))
        layer = event.get("id", "")
        detail = event.get("progressDetail") or {}
        if event.get("status") == "Downloading":
            arrived = detail.get("current", 0)
            self._layers[layer] = arrived, max(arrived, detail.get("total", 0))
        elif event.get("status") == "Download complete" and layer in self._layers:
            self._layers[layer] = self._layers[layer][1], self._layers[layer][1]
        if self._layers:
            done, total = (sum(sizes) / 1e6 for sizes in zip(*self._layers.values(), strict=True))
            progress = f"{done:.1f} of {total:.1f} MB"
            self.state = f"{progress}, unpacking" if done == total else progress

"""Sends one request to Vast.ai, once, and says what its failure means."""

import math
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from time import sleep
from typing import Any

import httpx

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.vast.limits import RateLimits
from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.messages import Disposition

Row = Mapping[str, Any]

KEY_VARIABLE = "VAST_API_KEY"
KEYS_PAGE = "https://cloud.vast.ai/manage-keys/"
BILLING_PAGE = "https://cloud.vast.ai/billing/"
LASTING_KEY = (
    f"for a key that lasts, log in to the console with your second factor, create an API key at "
    f"{KEYS_PAGE}, and set {KEY_VARIABLE} or api_key to it"
)
TIMEOUT_S = 30.0
NEEDS_USER_RETRY_S = 30.0
"""The seconds between tries of a call that will fail until the user acts."""
_SPEND_LIMIT = "spend_rate_limit"
_NO_CREDIT = "insufficient_credit|missing_billing"
_NO_SESSION = "(?i)session expired|two.factor"
_MESSAGE_FIELDS = "error", "msg", "message", "detail", "status_msg"
_LIKE_A_KEY = re.compile("[0-9a-f]{32,}")
_PASSWORD = re.compile(r"(?:^| )(?:-p|--password)[ =]+(\S+)")
LOG_TRIES, LOG_PAUSE_S = 20, 0.5
_KEY_FILE, _SESSION_FILE = "vast_api_key", "vast_tfa_key"
_NOT_SENT = httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError


class VastRefused(ProviderError):
    """Raised when Vast.ai explicitly refuses a request, which then has had no effect."""

    status = 0
    words = ""
    """The error code and message from Vast.ai."""


class UnknownAnswer(ProviderError):
    """Raised for a response from Vast.ai that has no recognised form, so that the request may or
    may not have taken effect.
    """

    words = ""


class NoLogin(ProviderError):
    """Raised when Vast.ai does not accept the API key, so that the request has had no effect."""


def _read_saved_key(name: str) -> str:
    """Return a key that the `vastai` program has saved in this file, or an empty string."""
    folder = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    with suppress(OSError, ValueError):
        return Path(folder, "vastai", name).read_text("ascii").strip()
    return ""


def resolve_api_key(given: str | None) -> str:
    """Return the given API key, or else the one that `vastai` would use.  Raises ProviderError."""
    key = os.environ.get(KEY_VARIABLE, "") if given is None else given
    if given is None and not key:
        key = _read_saved_key(_KEY_FILE) or _read_saved_key(_SESSION_FILE)
    key = key.strip()
    if not re.fullmatch("[!-~]+", key):
        cause = "the API key has blanks or special characters" if key else "there is no API key"
        advice = f"create one at {KEYS_PAGE}, and set {KEY_VARIABLE} or api_key"
        raise ProviderError(cause, needs_user=True, advice=advice)
    return key


class VastApi:
    """Sends requests to the Vast.ai API, and turns failures into ProviderErrors.  Thread-safe."""

    def __init__(self, url: str, key: str, image_login: str = "") -> None:
        """Create a client.  Raises ValueError if `image_login` is given without a password."""
        self.url = url.rstrip("/")
        self.key = key
        self.image_login = " ".join(image_login.split())
        self._passwords = [
            password.strip("'\"") for password in _PASSWORD.findall(self.image_login)
        ]
        if self.image_login and not self._passwords:
            raise ValueError(
                '`image_login` must name a variable or file that contains text like "-u USER -p '
                'TOKEN docker.io"'
            )
        self._accepted = key
        saved = _read_saved_key(_KEY_FILE)
        self._saved_key = saved if key in {saved, _read_saved_key(_SESSION_FILE)} else None
        # Open a new connection for each request.  The server might have closed an idle connection,
        # and after the resulting error we could not tell whether a machine was rented.
        limits = httpx.Limits(max_keepalive_connections=0)
        self._client = httpx.Client(limits=limits)
        self.close = self._client.close
        self._limits = RateLimits()

    def session_key(self) -> str:
        """Return the session key that `vastai tfa login` saved after a two-factor login, or "" if
        there is none.

        Also return "" unless the `vastai` program has the same API key as we do.  Its session could
        otherwise be for another account, in which all our machines would appear to be missing.
        """
        key = (
            _read_saved_key(_SESSION_FILE) if _read_saved_key(_KEY_FILE) == self._saved_key else ""
        )
        return key if re.fullmatch("[!-~]+", key) else ""

    @property
    def uses_two_factor_session(self) -> bool:
        """Return whether the last accepted key is a two-factor session key, which will expire."""
        return self._accepted == self.session_key()

    def secrets(self) -> list[str]:
        """Return the API keys and registry passwords to keep out of messages and copied files."""
        keys = {
            self.key,
            self._accepted,
            _read_saved_key(_KEY_FILE),
            _read_saved_key(_SESSION_FILE),
        }
        return [*filter(None, {*keys, *self._passwords})]

    def ask(
        self,
        method: str,
        path: str,
        *,
        body: Row | None = None,
        query: Row | None = None,
        penalty: float,
        timeout: float = TIMEOUT_S,
    ) -> Row:
        """Send a request and return its JSON answer.  Raises ProviderError.

        `penalty` is the seconds to wait after an HTTP 429 that gives no time.
        """
        self._limits.check(method, path)
        refusals = []
        # Try the key that last worked, then the permanent API key, then the two-factor session key.
        # Read the session key anew each time, so that a new login needs no restart.
        for key in filter(None, dict.fromkeys((self._accepted, self.key, self.session_key()))):
            login = {"Authorization": f"Bearer {key}"}
            request = self._client.build_request(
                method, self.url + path, json=body, params=query, headers=login, timeout=timeout
            )
            try:
                answer = self._parse_reply(self._send(request), penalty)
            except NoLogin as refusal:
                refusals.append(refusal)
            else:
                self._accepted = key
                return answer
        raise refusals[-1]

    def send_and_require_success(
        self, method: str, path: str, body: Row, penalty: float, timeout: float = TIMEOUT_S
    ) -> None:
        """Send a request, and raise ProviderError unless the answer confirms its success.

        `penalty` is the seconds to wait after an HTTP 429 that gives no time.
        """
        answer = self.ask(method, path, body=body, penalty=penalty, timeout=timeout)
        if answer.get("success") is not True:
            raise ambiguous_error(
                "Vast.ai did not confirm the request, so it may or may not have taken effect "
                f"({error_message(answer)})"
            )

    def fetch_log(self, machine: int) -> str:
        """Have the host upload the end of a container's log, and return it.  Raises
        ProviderError."""
        path = f"/api/v0/instances/request_logs/{machine}/"
        answer = self.ask("PUT", path, body={"tail": "50"}, penalty=0)
        url = text_field(answer, "result_url")
        if not url.startswith(("https://", f"{self.url}/")):
            raise ambiguous_error(
                "cannot download the machine's log, because Vast.ai's response has no URL for it "
                f"({error_message(answer)})"
            )
        # The log is stored at another service, so send no API key.
        for _ in range(LOG_TRIES):
            reply = self._send(self._client.build_request("GET", url, timeout=TIMEOUT_S))
            if reply.is_success:
                return _LIKE_A_KEY.sub("***", mask(reply.text, self.secrets()))
            sleep(LOG_PAUSE_S)
        raise ambiguous_error("timed out waiting for the Vast.ai host to upload the machine's log")

    def _send(self, request: httpx.Request) -> httpx.Response:
        # Follow redirects of GET requests.  This cannot leak the API key, because httpx drops it
        # when a redirect leads to another host.
        try:
            return self._client.send(request, follow_redirects=request.method == "GET")
        except httpx.HTTPError as error:
            message = _sanitize_message(mask(str(error) or type(error).__name__, self.secrets()))
            if isinstance(error, _NOT_SENT):
                text = f"{self.url} cannot be reached ({message})"
                raise ProviderError(text, advice="check the network") from None
            raise ambiguous_error(f"Vast.ai did not answer ({message})") from None

    def _parse_reply(self, reply: httpx.Response, penalty: float) -> Row:
        """Return the JSON object of a successful API response, or else raise ProviderError.

        `penalty` is the seconds to wait after an HTTP 429 that gives no time.
        """
        answer: object = None
        with suppress(ValueError):
            answer = _mask_secrets(reply.json(), self.secrets())
        status = reply.status_code
        if isinstance(answer, dict):
            words = error_message(answer)
        else:
            page = re.sub("<[^<>]*>", " ", mask(reply.text, self.secrets()))
            words = _sanitize_message(page) or "the answer is empty"
            answer = None
        if status == httpx.codes.TOO_MANY_REQUESTS and _SPEND_LIMIT not in reply.text:
            raise self._limits.record_throttling(reply, words, penalty)
        if reply.is_server_error:
            raise ambiguous_error(f"Vast.ai reports a server error (HTTP {status}: {words})")
        if not isinstance(answer, dict):
            raise self._error_from_response(status, words, is_no=False)
        # Vast.ai also answers `success: false` if it has created an instance that cannot start.
        # Treat an answer with an instance id (`new_contract`) as a success, since that instance
        # exists.
        has_failed = answer.get("success") is False or answer.get("error")
        if answer.get("new_contract") or (reply.is_success and not has_failed):
            return answer
        is_no = answer.get("error") or (reply.is_client_error and answer.get("msg"))
        raise self._error_from_response(status, words, is_no=bool(is_no))

    def _error_from_response(self, status: int, words: str, *, is_no: bool) -> ProviderError:
        """Build the exception for a failed API request from its HTTP status and its error message,
        `words`.

        Pass `is_no=False` if the response is not in Vast.ai's error format.  It may then come from
        a proxy, so the request may still have taken effect.
        """
        if status == httpx.codes.PAYMENT_REQUIRED or re.search(_NO_CREDIT, words):
            text = "the account at Vast.ai has no credit"
            advice = f"add credit at {BILLING_PAGE}"
        elif _SPEND_LIMIT in words:
            text = f"Vast.ai limits what a new account may spend per hour ({_SPEND_LIMIT})"
            advice = (
                "verify the account's email address, rent fewer or cheaper machines, "
                "or wait a few hours"
            )
        elif re.search(_NO_SESSION, words):
            # The two-factor session has expired.  Only the message shows that, because Vast.ai
            # answers with a plain 404 status.
            again = "" if self._saved_key is None else "run `vastai tfa login` for now, or "
            text = f"Vast.ai wants a new two-factor login ({words})"
            return NoLogin(
                text, retry_after=NEEDS_USER_RETRY_S, needs_user=True, advice=again + LASTING_KEY
            )
        elif status == httpx.codes.UNAUTHORIZED or re.search("auth_error|(?i:user key)", words):
            advice = f"check api_key and its permissions at {KEYS_PAGE}"
            text = f"Vast.ai does not accept the API key ({words})"
            return NoLogin(text, retry_after=NEEDS_USER_RETRY_S, needs_user=True, advice=advice)
        elif not is_no:
            text = f"{self.url} gives an unknown answer (HTTP {status}: {words})"
            unknown = UnknownAnswer(text, Disposition.AMBIGUOUS, advice="check url and proxies")
            unknown.words = words
            return unknown
        else:
            needs_user = status == httpx.codes.FORBIDDEN
            refused = VastRefused(f"Vast.ai refuses the request ({words})", needs_user=needs_user)
            refused.status, refused.words = status, words
            return refused
        return ProviderError(text, retry_after=NEEDS_USER_RETRY_S, needs_user=True, advice=advice)


def _mask_secrets(value: Any, secrets: list[str]) -> Any:  # noqa: ANN401
    """Return a JSON value with secrets masked in the fields that are shown to the user."""
    if isinstance(value, list):
        return [_mask_secrets(item, secrets) for item in value]
    if isinstance(value, dict):
        return {
            name: mask(str(item), secrets)
            if item and name in _MESSAGE_FIELDS
            else _mask_secrets(item, secrets)
            for name, item in value.items()
        }
    return value


def error_message(answer: Row) -> str:
    """Return the messages in an API response, for an error text.  If there are none, return only
    its field names, because the values may contain API keys.
    """
    words = ": ".join(filter(None, (text_field(answer, name) for name in _MESSAGE_FIELDS)))
    return _sanitize_message(
        words or (f"only the fields {', '.join(answer)}" if answer else "the answer is empty")
    )


def _sanitize_message(text: str) -> str:
    """Mask anything that looks like an API key, and shorten the text to one line for a message."""
    return " ".join(_LIKE_A_KEY.sub("***", text).split())[:300]


def ambiguous_error(text: str) -> ProviderError:
    """Build a ProviderError for a request that may or may not have been carried out."""
    return ProviderError(text, Disposition.AMBIGUOUS)


def valid_rows_of_response(answer: Row, name: str, *, whole: bool = False) -> list[Row]:
    """Return the objects in the list `answer[name]` of an API response, skipping those without a
    valid id.

    Raises ProviderError if the list is missing or has only invalid entries, so that a broken
    response is not mistaken for an empty one.  If `whole` is set, any invalid entry raises.
    """
    rows = answer.get(name)
    if isinstance(rows, list):
        usable = [
            row for row in rows if isinstance(row, dict) and text_field(row, "id").isdecimal()
        ]
        if len(usable) == len(rows) or (usable and not whole):
            return [*usable]
    raise ambiguous_error(
        f"unexpected response from Vast.ai: the list of {name} is missing or invalid "
        f"({error_message(answer)})"
    )


def number_field(row: Row, name: str) -> float | None:
    """Return a field as a finite number, or None if it is missing or is anything else."""
    value = row.get(name)
    return value if isinstance(value, int | float) and -math.inf < value < math.inf else None


def price_field(row: Row, name: str) -> float | None:
    """Return a price field, or None if it is missing or negative."""
    value = number_field(row, name)
    return value if value is not None and value >= 0 else None


def text_field(row: Row, name: str) -> str:
    """Return a field as one line of text, or an empty string if it is missing or null."""
    value = row.get(name)
    return "" if value is None else " ".join(str(value).split())

"""Calls AWS, and says what an error means and what to do about it."""

import os
import re
import threading
from contextlib import suppress
from typing import Any

import boto3  # type: ignore[import-untyped]
from botocore import exceptions  # type: ignore[import-untyped]
from botocore.config import Config  # type: ignore[import-untyped]

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.extras import install_command
from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.messages import Disposition

Json = dict[str, Any]

CONNECT_S, READ_S, THROTTLED_S, NEEDS_USER_S = 5, 30, 2, 30
_PRICING_REGION = "us-east-1"
"""The region to ask for prices.  Only three regions serve the price list, which covers all regions.
"""

_THROTTLED = {
    "RequestLimitExceeded",
    "EC2ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "RequestResourceCountExceeded",
}
_WRONG_CREDENTIALS = {
    "AuthFailure",
    "InvalidClientTokenId",
    "UnrecognizedClientException",
    "SignatureDoesNotMatch",
    "InvalidSignatureException",
}
_EXPIRED = {
    "ExpiredToken",
    "ExpiredTokenException",
    "RequestExpired",
    "LoginRefreshRequired",
    "TokenRetrievalError",
    "UnauthorizedSSOTokenError",
}
"""The error codes of AWS, and the names of botocore's errors, that report expired credentials."""
DENIED = {"UnauthorizedOperation", "AccessDenied", "AccessDeniedException"}
POLICY = "give these credentials the IAM policy of docs/reference/machines/ec2.md"
_OVERRULED = re.compile(r"explicit deny|because no (?!identity-based)[\w -]+ allows")
"""Matches a denial that no added permission can lift.  AWS gives all denials the same code."""
_GET_CREDENTIALS = (
    "run `aws configure`, `aws login` or `aws sso login`, set AWS_ACCESS_KEY_ID and "
    "AWS_SECRET_ACCESS_KEY, or name a profile"
)
_REQUIRED_FIELDS = {
    "RunInstances": "Instances.+.InstanceId",
    "DescribeInstances": "Reservations.*.OwnerId "
    "Reservations.*.Instances.*.InstanceId,InstanceType,LaunchTime,Placement",
    "TerminateInstances": "TerminatingInstances.+.CurrentState.Name",
    "StartInstances": "StartingInstances.+.CurrentState.Name",
    "StopInstances": "StoppingInstances.+.CurrentState.Name",
    "GetConsoleOutput": "InstanceId",
    "DescribeInstanceTypes": "InstanceTypes.*.InstanceType,VCpuInfo,MemoryInfo,ProcessorInfo",
    "DescribeInstanceTypeOfferings": "InstanceTypeOfferings.*.Location",
    "DescribeImages": "Images.*.ImageId,State",
    "DescribeSubnets": "Subnets.*.SubnetId,VpcId,AvailabilityZone",
    "DescribeRouteTables": "RouteTables",
    "DescribeSpotPriceHistory": "SpotPriceHistory.*.AvailabilityZone,SpotPrice,Timestamp",
    "DescribeSecurityGroups": "SecurityGroups.*.GroupId",
    "CreateSecurityGroup": "GroupId",
    "AuthorizeSecurityGroupIngress": "Return",
    "GetCallerIdentity": "Account,Arn",
    "GetParameter": "Parameter.Value",
    "GetProducts": "PriceList",
    "GetServiceQuota": "Quota.Value,QuotaName",
}
"""The fields that each operation's response must have.  botocore accepts any XML or JSON, and omits
missing fields.  `*` means each entry of a list, and `+` each entry of a non-empty list.
"""


class AwsRefused(ProviderError):
    """Raised when AWS answers a request with an error."""

    code = ""
    said = ""
    """The error message from AWS, with secrets masked."""


class CredentialsExpired(ProviderError):
    """Raised when temporary credentials, or the session that renews them, have expired."""


def user_action_error(cause: str, advice: str) -> ProviderError:
    """Build a ProviderError for a problem that only the user can fix."""
    return ProviderError(cause, retry_after=NEEDS_USER_S, needs_user=True, advice=advice)


def build_filters(**values: str | list[str]) -> list[Json]:
    """Build the `Filters` of a request.  An underscore in a name stands for a dash."""
    return [
        {"Name": name.replace("_", "-"), "Values": [value] if isinstance(value, str) else value}
        for name, value in values.items()
    ]


class AwsApi:
    """Calls AWS for one account and region.  Thread-safe.  Methods raise only ProviderError."""

    def __init__(self, region: str, profile: str | None) -> None:
        self.region, self._profile = region, profile
        self._lock = threading.Lock()
        self._session: Any = None
        self._clients: dict[str, Any] = {}
        # Ignore errors here, because the first API call raises them again.
        with suppress(exceptions.BotoCoreError, exceptions.ClientError, ValueError):
            # Create the client now, so that it reads the current AWS environment variables.  The
            # `gc` subcommand later changes them to check other providers.
            self._client("ec2")

    def call(self, action: str, **request: object) -> Json:
        """Call an AWS action, such as "ec2:RunInstances", and return its response.

        The call is never retried, because a second try can hide that the first has had an effect.
        """
        service, _, operation = action.partition(":")
        method = re.sub("(?<=.)(?=[A-Z])", "_", operation).lower()
        try:
            client = self._client("service-quotas" if service == "servicequotas" else service)
        except (exceptions.BotoCoreError, exceptions.ClientError, ValueError) as error:
            raise self._credentials_error(error) from None
        try:
            answer: Json = getattr(client, method)(**request)
        except exceptions.ClientError as error:
            # Report a credentials error if the failed operation is not the one that we called.
            # boto3 makes such extra calls to renew the credentials of an assumed role.
            if error.operation_name != operation:
                raise self._credentials_error(error) from None
            raise self._error_from_response(action, request, error.response) from None
        except exceptions.ConnectionError as error:
            # Unlike other connection errors, a TLS failure can occur after the request was sent, so
            # AWS might have carried out the request.
            is_sent = isinstance(error, exceptions.SSLError)
            reason, advice = f"AWS cannot be reached ({error})", "check the network and the region"
            raise ProviderError(reason, _failure_disposition(is_sent), advice=advice) from None
        except exceptions.ParamValidationError as error:
            raise user_action_error(
                f"{action}: {_error_as_one_line(error)}", "check the group's keys"
            ) from None
        except Exception as error:  # noqa: BLE001 - botocore's parser raises errors of any type
            if re.search("Credential|Token|Login|SSO", type(error).__name__):
                raise self._credentials_error(error) from None
            if isinstance(error, RuntimeError):
                # botocore has no error class for expired credentials.  Read the credentials alone,
                # which raises if they are the cause.
                self.secrets()
            reason = (
                f"{action} got no answer ({_error_as_one_line(self._mask_secrets(str(error)))})"
            )
            raise ProviderError(reason, Disposition.AMBIGUOUS) from None
        for path in _REQUIRED_FIELDS[operation].split():
            if lack := _missing_field(answer, path.split(".")):
                cause = f"the answer to {action} has no {lack}"
                advice = "check the endpoint"
                raise ProviderError(cause, Disposition.AMBIGUOUS, advice=advice)
        return answer

    def call_all_pages(self, action: str, key: str, **request: object) -> list[Any]:
        """Call a paginated action, and return the entries of `key` from all pages."""
        entries: list[Any] = []
        while True:
            page = self.call(action, **request)
            entries += page[key]
            if not page.get("NextToken"):
                return entries
            request["NextToken"] = page["NextToken"]

    def secrets(self) -> list[str]:
        """Return the secret key and the session token that are in use."""
        try:
            self._client("ec2")
            with self._lock:
                credentials = self._session.get_credentials() if self._session else None
            frozen = credentials and credentials.get_frozen_credentials()
        except (exceptions.BotoCoreError, exceptions.ClientError, ValueError) as error:
            raise self._credentials_error(error) from None
        except RuntimeError:
            raise self._expiry_error() from None
        return [secret for secret in (frozen.secret_key, frozen.token) if secret] if frozen else []

    def close(self) -> None:
        """Close the connections.  The next call reads the credentials anew."""
        with self._lock:
            clients, self._clients, self._session = self._clients, {}, None
        for client in clients.values():
            client.close()

    def _client(self, service: str) -> Any:  # noqa: ANN401 - boto3 has no types
        """Return the boto3 client for an AWS service such as "ec2", creating it on first use."""
        with self._lock:
            if service not in self._clients:
                self._session = self._session or boto3.Session(
                    profile_name=self._profile, region_name=self.region
                )
                config = Config(
                    connect_timeout=CONNECT_S,
                    read_timeout=READ_S,
                    max_pool_connections=32,
                    retries={"mode": "standard", "total_max_attempts": 1},
                )
                region = _PRICING_REGION if service == "pricing" else self.region
                self._clients[service] = self._session.client(service, region, config=config)
            return self._clients[service]

    def _credentials_error(self, error: Exception) -> ProviderError:
        """Return the error for unusable AWS credentials, and make the next call reload them."""
        code = type(error).__name__
        if isinstance(error, exceptions.ClientError):
            code = error.response.get("Error", {}).get("Code")
        if code in _EXPIRED:
            return self._expiry_error(f" ({_error_as_one_line(error)})")
        self.close()
        if isinstance(error, exceptions.MissingDependencyException):
            command = install_command("'boto3[crt]'")
            cause = "this AWS profile needs awscrt, which is not installed"
            return user_action_error(cause, f"run: {command}")
        if isinstance(error, exceptions.NoCredentialsError):
            return user_action_error("there are no AWS credentials", _GET_CREDENTIALS)
        cause = f"the AWS credentials or settings cannot be used ({_error_as_one_line(error)})"
        return user_action_error(cause, _GET_CREDENTIALS)

    def _expiry_error(self, details: str = "") -> ProviderError:
        """Return the error for expired credentials, and make the next call reload them."""
        self.close()
        advice = "renew them, as with `aws login` or `aws sso login`"
        # boto3 prefers the variables to every profile but the one that the shape file names.
        if os.environ.get("AWS_ACCESS_KEY_ID") and not self._profile:
            advice = (
                "export new ones in place of AWS_ACCESS_KEY_ID and its related variables, and "
                "pass them to a running reconciler with `restart --reconciler`, or with `down`"
            )
        cause = f"the AWS credentials have expired{details}"
        return CredentialsExpired(cause, retry_after=NEEDS_USER_S, needs_user=True, advice=advice)

    def _mask_secrets(self, text: str) -> str:
        try:
            return mask(text, self.secrets())
        except ProviderError:
            return "the error text is withheld"

    def _error_from_response(self, action: str, request: Json, response: Json) -> ProviderError:
        details = response.get("Error", {})
        status = response["ResponseMetadata"]["HTTPStatusCode"]
        # Treat a response without an AWS error code as no answer.  It came from a proxy or similar.
        if not (code := details.get("Code")):
            return ProviderError(f"{action} got no answer (HTTP {status})", Disposition.AMBIGUOUS)
        # Keep only the start of the message.  The rest does not help the user, and may repeat the
        # request with its session token.
        start = re.split(r"\n|Encoded authorization", details.get("Message") or "")[0]
        message = _error_as_one_line(self._mask_secrets(start))
        if code in _THROTTLED:
            return Throttled(f"AWS limits the rate of {action}", retry_after=THROTTLED_S)
        if code in _EXPIRED:
            clock = ", or this computer's clock is wrong" if code == "RequestExpired" else ""
            return self._expiry_error(f"{clock} ({code}: {message})")
        advice = ""
        if code in _WRONG_CREDENTIALS:
            self.close()
            cause = f"AWS refuses the credentials ({code}: {message})"
            advice = f"renew them, and check the clock and that {self.region} is enabled"
        elif code in DENIED:
            cause = f"AWS does not allow {action} ({message})"
            advice = _denial_advice(start, request)
        else:
            cause = f"AWS refuses {action} ({code}: {message})"
        if advice:
            refused = AwsRefused(cause, retry_after=NEEDS_USER_S, needs_user=True, advice=advice)
        else:
            refused = AwsRefused(cause, _failure_disposition(not 400 <= status < 500))
        refused.code, refused.said = code, message
        return refused


def _denial_advice(message: str, request: Json) -> str:
    """Return what to do about a denied request, given the explanation that AWS has sent."""
    if not _OVERRULED.search(message):
        return POLICY
    advice = "ask the account's administrator which policy forbids this, since no IAM policy of "
    advice += "yours can override it"
    disks = (disk.get("Ebs", {}) for disk in request.get("BlockDeviceMappings", ()))
    if ":volume/" in message and not any(disk.get("Encrypted") for disk in disks):
        return f"if the account forbids unencrypted disks, set `encrypted = true`, or else {advice}"
    return advice


def _missing_field(value: Any, path: list[str]) -> str:  # noqa: ANN401 - any part of an answer
    """Return the name of the first required field that the AWS response `value` lacks, or "".

    `path` has one item per level of nesting.  For example, `["A", "*", "B,C"]` requires a list A
    whose items all have B and C.  With "+" in place of "*", the list must not be empty.
    """
    if not path:
        return ""
    if path[0] == "+" and not value:
        return "instance"
    if path[0] not in "*+":
        missing = [key for key in path[0].split(",") if key not in value]
        if missing:
            return missing[0]
        value = [value[key] for key in path[0].split(",")]
    return next(filter(None, (_missing_field(item, path[1:]) for item in value)), "")


def _failure_disposition(may_have_acted: bool) -> Disposition:
    """Classify a failed call as ambiguous if AWS may have carried it out, or else as definite."""
    return Disposition.AMBIGUOUS if may_have_acted else Disposition.DEFINITE


def _error_as_one_line(error: Exception | str) -> str:
    """Return the error's text as one line of at most 300 characters, without a final period."""
    return " ".join(str(error).split())[:300].rstrip(".")

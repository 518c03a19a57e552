"""Temporary credentials, read by the real botocore."""

import hashlib
import json
import subprocess
from contextlib import closing
from importlib.util import find_spec

import pytest

from cluster_reconciler import ProviderError
from tests.kits.clouds.ec2_kit import cloud_in, shape_of
from tests.kits.clouds.fake_ec2 import KEY_ID, REGION, SECRET, Refusal
from tests.kits.ssh.hosts import lacks

pytestmark = pytest.mark.server

PAST, FUTURE = "2020-01-01T00:00:00Z", "2999-01-01T00:00:00Z"
SESSION = "arn:aws:iam::111122223333:user/alice"


@pytest.fixture
def cloud(tmp_path):
    with cloud_in(tmp_path) as made:
        yield made


@pytest.fixture
def ec2(cloud):
    """It reads its credentials at the first call."""
    from cluster_reconciler.executors.providers.ec2.machines import Ec2Machines

    with closing(Ec2Machines(REGION)) as made:
        made.close()
        yield made


@pytest.fixture
def use_profile(cloud, tmp_path):
    def use(settings):
        (tmp_path / "config").write_text(f"[default]\n{settings}\n")
        patch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
        patch.delenv("AWS_ACCESS_KEY_ID", raising=False)

    with pytest.MonkeyPatch.context() as patch:
        yield use


@pytest.fixture
def log_in(use_profile, tmp_path):
    """Writes what `aws login` leaves behind."""
    if find_spec("awscrt") is None:
        lacks("awscrt (the extra ec2)")
    words = "openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout"
    key = subprocess.run(words, capture_output=True, text=True, check=True).stdout

    def write(expiry):
        access = {
            "accessKeyId": KEY_ID, "secretAccessKey": SECRET, "sessionToken": "made-up",
            "accountId": "111122223333", "expiresAt": expiry,
        }  # fmt: skip
        token = {"accessToken": access, "refreshToken": "r", "dpopKey": key, "clientId": "c"}
        cache = tmp_path / ".aws/login/cache"
        cache.mkdir(parents=True, exist_ok=True)
        name = hashlib.sha256(SESSION.encode()).hexdigest()
        (cache / f"{name}.json").write_text(json.dumps(token))
        use_profile(f"login_session = {SESSION}")

    return write


def need(call, *arguments):
    with pytest.raises(ProviderError) as raised:
        call(*arguments)
    assert raised.value.error.needs_user and raised.value.error.disposition == "definite"
    return str(raised.value)


def test_expired_variables_are_named_by_every_call_and_work_once_renewed(cloud, ec2):
    # given cached answers for all but the prices
    ec2._catalog.fitting_instance_types(shape_of())
    ec2.close()

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_CREDENTIAL_EXPIRATION", PAST)
        said = {need(ec2.list, {}), need(ec2.offers, shape_of()), need(ec2.account_keys)}

    [text] = said
    assert text.startswith("the AWS credentials have expired; export new ones")
    assert "`restart --reconciler`" in text
    assert ec2.offers(shape_of())[0].price


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        ("DescribeSubnets", "RequestExpired"),
        ("DescribeSubnets", "ExpiredToken"),
        ("GetProducts", "ExpiredTokenException"),
    ],
)
def test_credentials_that_aws_finds_expired_are_reported_as_such(cloud, ec2, operation, code):
    cloud.faults[operation].append(Refusal(code))

    said = need(ec2.offers, shape_of())

    assert said.startswith("the AWS credentials have expired") and "policy" not in said
    assert ("clock" in said) == (code == "RequestExpired")


def test_credentials_that_only_the_price_service_refuses_leave_the_price_unknown(cloud, ec2):
    cloud.faults["GetProducts"].append(Refusal("UnrecognizedClientException"))

    offer = ec2.offers(shape_of())[0]

    assert offer.price is None and "AWS refuses the credentials" in offer.details["no price"]


def test_an_expired_sso_session_says_to_log_in_again(ec2, use_profile, tmp_path):
    cache = tmp_path / ".aws/sso/cache"
    cache.mkdir(parents=True)
    token = {"accessToken": "made-up", "expiresAt": PAST}
    (cache / f"{hashlib.sha1(b'lab').hexdigest()}.json").write_text(json.dumps(token))
    use_profile(
        "sso_session = lab\nsso_account_id = 111122223333\nsso_role_name = r\n"
        f"[sso-session lab]\nsso_region = {REGION}\nsso_start_url = http://127.0.0.1/start"
    )

    with pytest.MonkeyPatch.context() as patch:
        # botocore has expanded `~` at its import.
        patch.setattr("botocore.tokens.SSOTokenProvider._SSO_TOKEN_CACHE_DIR", str(cache))
        said = need(ec2.list, {})

    assert said.startswith("the AWS credentials have expired") and "`aws sso login`" in said


def test_a_profile_from_aws_login_works(ec2, log_in):
    log_in(FUTURE)

    assert ec2.offers(shape_of())[0].price


def test_an_expired_aws_login_says_to_log_in_again_and_then_works(ec2, log_in):
    log_in(PAST)

    said = need(ec2.list, {})
    log_in(FUTURE)

    assert said.startswith("the AWS credentials have expired") and "`aws login`" in said
    assert ec2.list({}) == []


def test_a_profile_from_aws_login_says_what_to_install_if_awscrt_is_missing(
    ec2, use_profile, monkeypatch
):
    monkeypatch.setattr("botocore.credentials.EC", None)
    use_profile(f"login_session = {SESSION}")

    said = need(ec2.list, {})

    assert "needs awscrt" in said and said.endswith(" 'boto3[crt]'")

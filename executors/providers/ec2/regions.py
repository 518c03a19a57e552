"""Maps AWS regions to countries.  It imports little, because `validate` uses it."""

from collections.abc import Sequence

from cluster_reconciler.executors.providers.common.locations import expand_to_country_codes

_COUNTRIES = {
    "af-south-1": "ZA",
    "ap-east-1": "HK",
    "ap-east-2": "TW",
    "ap-northeast-1": "JP",
    "ap-northeast-2": "KR",
    "ap-northeast-3": "JP",
    "ap-south-1": "IN",
    "ap-south-2": "IN",
    "ap-southeast-1": "SG",
    "ap-southeast-2": "AU",
    "ap-southeast-3": "ID",
    "ap-southeast-4": "AU",
    "ap-southeast-5": "MY",
    "ap-southeast-6": "NZ",
    "ap-southeast-7": "TH",
    "eu-central-1": "DE",
    "eu-central-2": "CH",
    "eu-north-1": "SE",
    "eu-south-1": "IT",
    "eu-south-2": "ES",
    "eu-west-1": "IE",
    "eu-west-2": "GB",
    "eu-west-3": "FR",
    "eusc-de-east-1": "DE",
    "me-central-1": "AE",
    "me-south-1": "BH",
    "me-west-1": "SA",
    "sa-east-1": "BR",
    "sa-west-1": "CL",
}
_NAMED_BY_COUNTRY = {"ca", "cn", "il", "mx", "us"}


def location_mismatch(region: str, location: Sequence[str]) -> tuple[str, str] | None:
    """Check that the AWS region lies in a country that the user's `location` setting allows.  An
    empty setting allows all.

    Return None if it does.  If it does not, or its country is unknown, return an error message and
    advice.  Raises ValueError if the setting is invalid.
    """
    prefix = region.partition("-")[0]
    wanted = f"location ({' '.join(location)})"
    country = prefix.upper() if prefix in _NAMED_BY_COUNTRY else _COUNTRIES.get(region)
    if not location or country in expand_to_country_codes(location):
        return None
    if country is None:
        return f"it is not known whether the region {region} lies in {wanted}", "remove location"
    cause = f"the region {region} lies in {country}, which {wanted} excludes"
    return cause, "change the provider's region, or location"

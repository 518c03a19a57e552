"""Tells a credential, whose renewal changes no result, from a setting, whose change does.

A doubtful value counts as a setting: a repeated call does less harm than a stale result.
"""

import re

from cluster_reconciler.executors.redaction.secret_references import has_format_of_secret

_CERTAIN_NAME = re.compile(
    r"(password|passwd|(^|[\W_])(secret|(api|access|secret)_?key"
    r"|(hf|hub|gh|github|api|access|auth|bearer|refresh|session)_?token))$",
    re.IGNORECASE,
)
_POSSIBLE_NAME = re.compile(r"(token|key|credentials?|(^|[\W_])(auth|pat|pass))$", re.IGNORECASE)
"""Matches names such as `PAD_TOKEN` and `SORT_KEY` too, so the value must also look random."""
_RANDOM_VALUE = re.compile(r"(?=.*\d)(?=.*[A-Za-z0-9]{12})[\w+/=:.-]{16,}")


def is_credential(name: str, value: str) -> bool:
    """Return whether the variable or field `name` holds a credential."""
    if _CERTAIN_NAME.search(name) or has_format_of_secret(value):
        return True
    return bool(_POSSIBLE_NAME.search(name) and _RANDOM_VALUE.fullmatch(value))

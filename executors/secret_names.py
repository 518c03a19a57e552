"""Holds the patterns for names that suggest a secret.

They differ, because a wrong guess has another price in each place.  Masking too much hides a word,
but leaving a setting out of a call's key gives a stale result.
"""

import re

from cluster_reconciler.executors.patterns import lazy_pattern

OF_TEXT = lazy_pattern(
    r"pass(word|wd|phrase)|(^|_)(pass|pw)$|_pwd$|(^|_)sig(nature)?$|secret|token|api_?key|access_?key|private_?key|credential|_key$"
    r"|(^|_)auth$|authorization|cookie",
    re.IGNORECASE,
)
"""Matches a variable or option whose value counts as a secret, unless it is a number."""
OF_NUMBER = lazy_pattern(r"(pass(word|wd|phrase)?|pwd?|secret|token|api[-_]?key)$", re.IGNORECASE)
"""Matches those of them for which a number counts too: `DB_PASSWORD`, but not `MAX_TOKENS`."""
IN_URL = lazy_pattern(r"(?i)token|key|secret|sig|pass|auth|credential")
"""Matches a parameter in the URL of a package or an index."""

# These two are parts of larger patterns, and match the end of a name.
BEFORE_COLON = r"(?:PASSWORD|PASSPHRASE|SECRET|TOKEN|KEY)"
IN_PATCH = (
    r"(?:pass(?:word|wd|phrase)|_pass|_pwd?|secret|token|(?:api|access|secret|private)[-_]?key)"
)

# These three decide what stays out of a call's key.  Changing one repeats finished calls.
READ_AT_IMPORT = lazy_pattern(
    r"(^|_)(token|secret|password|(api|access|secret)_?key)$", re.IGNORECASE
)
CERTAIN_CREDENTIAL = lazy_pattern(
    r"(password|passwd|(^|[\W_])(secret|(api|access|secret)_?key"
    r"|(hf|hub|gh|github|api|access|auth|bearer|refresh|session)_?token))$",
    re.IGNORECASE,
)
POSSIBLE_CREDENTIAL = lazy_pattern(
    r"(token|key|credentials?|(^|[\W_])(auth|pat|pass))$", re.IGNORECASE
)
"""Matches names such as `PAD_TOKEN` and `SORT_KEY` too, so the value must also look random."""

"""Shows side by side which names each pattern takes for that of a secret."""

import re

import pytest

from cluster_reconciler.executors.support import secret_names

PATTERNS = {
    "text": secret_names.FOR_TEXT_VALUES,
    "number": secret_names.FOR_NUMERIC_VALUES,
    "url": secret_names.IN_URL,
    "colon": re.compile(f"{secret_names.BEFORE_COLON}$"),
    "patch": re.compile(f"{secret_names.IN_PATCH}$", re.IGNORECASE),
    "import": secret_names.READ_AT_IMPORT,
    "certain": secret_names.CERTAIN_CREDENTIAL,
    "possible": secret_names.POSSIBLE_CREDENTIAL,
}

TABLE = """
DB_PASSWORD     text number url colon patch import certain
PGPASSWORD      text number url colon patch        certain
passwd          text number url       patch        certain
PASSPHRASE      text number url colon patch
DB_PASS         text number url       patch                possible
DB_PW           text number           patch
MYSQL_PWD       text number           patch
PWD                  number
CLIENT_SECRET   text number url colon patch import certain
SECRET_NAME     text        url
HF_TOKEN        text number url colon patch import certain possible
hf_token        text number url       patch import certain possible
accessToken     text number url       patch        certain possible
PAD_TOKEN       text number url colon patch import         possible
MAX_TOKENS      text        url
WANDB_API_KEY   text number url colon patch import certain possible
apikey          text number url       patch import certain possible
ACCESS_KEY      text        url colon patch import certain possible
SECRET_KEY      text        url colon patch import certain possible
PRIVATE_KEY     text        url colon patch                possible
SORT_KEY        text        url colon                      possible
CREDENTIALS     text        url                            possible
GITHUB_PAT                                                 possible
AUTH            text        url                            possible
authorization   text        url
cookie          text
signature       text        url
LEARNING_RATE
"""


@pytest.mark.parametrize("row", TABLE.strip().splitlines(), ids=lambda row: row.split()[0])
def test_a_name_is_matched_by_exactly_the_patterns_in_its_row(row):
    name, *expected = row.split()

    assert [use for use, pattern in PATTERNS.items() if pattern.search(name)] == expected

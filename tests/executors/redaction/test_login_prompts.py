"""Which output counts as a login prompt, and how a prompt is hidden."""

import pytest

from cluster_reconciler.executors.redaction.login_prompts import (
    hide_prompts,
    quote_prompt,
    quotes_prompt,
)
from tests.kits.login_program import CODE, PROMPT, URL


@pytest.mark.parametrize(
    "output",
    [
        PROMPT,
        f"A browser window should have opened at the following URL:\n\n{URL}?c={CODE}\n",
        f"To sign in, use a web browser to open the page {URL} and enter the code {CODE}.",
        f"# To authenticate, visit: {URL}/{CODE}\r\n",
        f"\x1b[1mOpen {URL} to log in.\x1b[0m\nThen enter the code:\n\n{CODE}\n",
        f"Open {URL}?c={CODE}&state={'x' * 900} in a browser; we wait",
    ],
)
def test_a_prompt_is_quoted_with_its_url_and_code_and_can_be_hidden(output):
    message = f"it waits: {quote_prompt(output)}; log in"

    assert URL in message and CODE in message and quotes_prompt(message)
    assert len(message) < 300 and message.isprintable() and message.count("; ") == 1
    assert hide_prompts(message) == "it waits: (its prompt is not sent); log in"


@pytest.mark.parametrize(
    "output",
    [
        "",
        "Unauthorized login is prohibited.\nFor help, visit https://hpc.invalid/help\n",
        "WARNING: for a faster tunnel, install NumPy, see https://cloud.invalid/tunnel\n",
        'failed to authenticate, open: Get "https://id.invalid/login": i/o timeout\n',
        "srun: Job 7 step creation temporarily disabled, retrying\n",
    ],
)
def test_banners_hints_and_network_errors_are_no_prompts(output):
    assert quote_prompt(output) == ""


def test_a_prompt_does_not_explain_a_program_that_has_ended_with_another_error():
    assert quote_prompt(f"{PROMPT}error: no such pod\n", has_ended=True) == ""
    assert CODE in quote_prompt(PROMPT, has_ended=True)


def test_a_prompt_stays_hidden_in_a_message_that_has_lost_either_end():
    message = f"it waits: {quote_prompt(PROMPT)}; log in"

    for cut in range(len(message)):
        assert CODE not in hide_prompts(message[:cut]) + hide_prompts(message[cut:])

"""Shows a price, and asks whether to pay it."""

import os
import sys
from collections.abc import Callable

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.output import Output, is_terminal_background_job
from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.client.launch import wait_for_input
from cluster_reconciler.actors.runs.control.errors import BudgetUsedUp, RequestRefused

DECLINED = "nothing was rented, and nothing has changed"


def quote_lines(quote: Quote) -> list[str]:
    """Return the lines of the price quote, followed by its warnings."""
    return [*quote.lines, *(f"warning: {text}" for text in quote.warnings)]


def confirm_price(
    quote: Quote, options: Options, output: Output, is_over: Callable[[], bool] = lambda: False
) -> None:
    """Show the price quote, and ask for confirmation on a terminal unless `--yes` was given.

    Raises RequestRefused if the user declines, or if `is_over()` becomes true before an answer.
    """
    is_managed = getattr(options, "service", False)
    has_agreed = getattr(options, "yes", False)
    asks = not (has_agreed or is_managed) and bool(quote.machines or quote.repeats)
    # Prompt only in the foreground of a terminal.  Elsewhere the prompt would hang unseen, or the
    # shell would suspend this process.
    asks = asks and sys.stdin.isatty() and sys.stderr.isatty()
    asks = asks and not is_terminal_background_job(sys.stdin.fileno())
    if quote.repeats and not asks and (is_managed or not has_agreed):
        by_hand = "start it once with `up -d --yes`" if is_managed else "add --yes"
        raise BudgetUsedUp(
            f"{quote.repeats}; to start the run anyway, change budget.total, or {by_hand}"
        )
    if asks or not options.quiet:
        for line in quote.lines:
            output.inform(line)
    output.alert(*(f"warning: {text}" for text in (*quote.warnings, quote.repeats) if text))
    if asks:
        output.inform(f"rent {'it' if quote.machines == 1 else 'them'}? [y/N] ", end="", fit=False)
        if not _read_confirmation(is_over):
            raise RequestRefused(DECLINED)


def _read_confirmation(is_over: Callable[[], bool]) -> bool:
    """Wait for the user's answer, and return whether it is yes.  Give up once `is_over()`."""
    try:
        has_line = wait_for_input(sys.stdin.fileno(), is_over)
        return has_line and os.read(sys.stdin.fileno(), 1024).strip().lower() in {b"y", b"yes"}
    except OSError:
        # Treat a closed terminal as "no".
        return False

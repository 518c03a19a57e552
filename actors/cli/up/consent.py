"""Shows a price, and asks whether to pay it."""

import os
import sys
from collections.abc import Callable

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.output import Output, is_in_background
from cluster_reconciler.actors.control.api.reports import Quote
from cluster_reconciler.actors.control.client.launch import has_input
from cluster_reconciler.actors.control.errors import BudgetUsedUp, RequestRefused

DECLINED = "nothing was rented, and nothing has changed"


def quote_lines(quote: Quote) -> list[str]:
    """Return the lines of the price quote, followed by its warnings."""
    return [*quote.lines, *(f"warning: {text}" for text in quote.warnings)]


def agree(
    quote: Quote, options: Options, output: Output, is_over: Callable[[], bool] = lambda: False
) -> None:
    """Show the price quote, and ask for confirmation on a terminal unless `--yes` was given.

    Raises RequestRefused if the user declines, or if `is_over()` becomes true before an answer.
    """
    is_managed = getattr(options, "service", False)
    has_agreed = getattr(options, "yes", False)
    asks = not (has_agreed or is_managed) and bool(quote.machines or quote.repeats)
    # A question that nobody sees, or that stops a job of the shell's background, would hang.
    asks = asks and sys.stdin.isatty() and sys.stderr.isatty()
    asks = asks and not is_in_background(sys.stdin.fileno())
    if quote.repeats and not asks and (is_managed or not has_agreed):
        by_hand = "start it once with `up -d --yes`" if is_managed else "add --yes"
        raise BudgetUsedUp(f"{quote.repeats}; change budget.total, or {by_hand}")
    lines = quote_lines(quote)
    if not asks and options.quiet:
        lines = lines[len(quote.lines) :]  # Keep only the warnings.
    if quote.repeats:
        lines.append(f"warning: {quote.repeats}")
    for line in lines:
        output.inform(line)
    if asks:
        output.inform(f"rent {'it' if quote.machines == 1 else 'them'}? [y/N] ", end="", fit=False)
        if not _says_yes(is_over):
            raise RequestRefused(DECLINED)


def _says_yes(is_over: Callable[[], bool]) -> bool:
    try:
        has_line = has_input(sys.stdin.fileno(), is_over)
        return has_line and os.read(sys.stdin.fileno(), 1024).strip().lower() in {b"y", b"yes"}
    except OSError:  # The terminal was closed.
        return False

"""Reads and changes private state of the executors and of test clusters."""


def attempt_count(executors):
    """The number of attempts whose provider calls the executors still track."""
    with executors._changed:
        return len(executors._attempts)


def operation_count(executors):
    """The number of provider calls whose records the executors keep, for all attempts."""
    with executors._changed:
        return sum(len(attempt.ledger) for attempt in executors._attempts.values())


def drop_wake_timer(cluster):
    """Lose the driver's wake-up timer, and return whether it was set."""
    lost, cluster._world.wake = cluster._world.wake is not None, None
    return lost


def forget_events(cluster):
    """Clear the cluster's `events`, which grow in long runs."""
    cluster._world.events.clear()

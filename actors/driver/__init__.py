"""The driver, which owns the cluster's state: it applies messages, plans, and reports events.

`actor.py` has the actor with the mailbox, and `driver.py` what it does with each message.  Rules
belong in `decider`, and timers and monitors in `actors.runtime`.
"""

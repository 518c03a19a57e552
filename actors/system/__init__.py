"""The actor system on pykka: actors, mailboxes, clock, timers, threads, the log of messages.

Read `actor.py` first.  It has the base class of every actor, and the registry of actors.
"""

"""Rolling updates of one service that meet a second event, such as a crash or a takeover."""

"""Status and events: turns the driver's state into reports for people and programs."""

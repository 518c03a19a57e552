"""A seeded model of a user's days with one project, on the real command line."""

"""What jobs leave behind: their records, their logs, and the numbers that they report."""

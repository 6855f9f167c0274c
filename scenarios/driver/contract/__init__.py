"""Runs the table in `contract/` on each library."""

"""Runs the scenarios of README.md with the programs of any client library, and checks the results."""

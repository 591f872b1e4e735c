"""The command line: it parses the arguments and prints the results. commands.py lists the commands."""

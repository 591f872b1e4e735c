"""The adapter that a script calls itself: `relaxc.Exchange` and `relaxc.comm_hook`."""

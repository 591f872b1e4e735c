"""Checks of the behaviour of a training loop: each finds one kind of mistake, whichever library causes it."""

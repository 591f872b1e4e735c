"""The failure detector: asks the workers that this one waits for whether they are alive, and how far they are."""

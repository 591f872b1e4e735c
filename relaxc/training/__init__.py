"""Runs a built plan in a training loop. This package imports neither the compiler nor the planner."""

"""A built plan at work on a training loop. Imports neither the compiler nor the planner."""

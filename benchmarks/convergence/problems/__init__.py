"""The models of the tasks, each with its data."""

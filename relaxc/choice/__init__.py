"""The layer that chooses the plan of a run, and changes it through `Worker.take` and `Worker.restart`."""

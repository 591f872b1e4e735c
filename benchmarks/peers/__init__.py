"""Compares relaxc with other libraries by the time to a loss: the step count multiplied by the step time."""

"""Compares relaxc with other libraries by the time to a loss: the steps to the loss, times the time of a step."""

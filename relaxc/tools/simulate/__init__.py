"""`relaxc simulate`: trains with many simulated workers in one process, and compares specs."""

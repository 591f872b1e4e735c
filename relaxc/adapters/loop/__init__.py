"""Reports the forward passes, steps and loads of a script to the `Worker` of a named spec. Begin with hooks.py."""

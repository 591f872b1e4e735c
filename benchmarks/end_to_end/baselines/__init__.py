"""Compares relaxc's time to a loss with the times of other libraries, each tuned with as many trials as relaxc's specs.

`times` and `whole_run` measure time, so they need a quiet machine with emulated hosts. `steps` and `agreement` don't.
torchft and hivemind are installed into build/baselines, or into $BASELINE_ENVIRONMENTS if that is set.
"""

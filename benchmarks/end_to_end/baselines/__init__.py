"""Compares relaxc's time to a loss with the times of other libraries, each at its best setting.

`times` and `whole_run` measure time, so they need a quiet machine with emulated hosts. The other scripts don't.
torchft and hivemind are installed into build/baselines, or into $BASELINE_ENVIRONMENTS if that is set.
"""

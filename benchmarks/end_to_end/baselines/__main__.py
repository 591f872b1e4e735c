"""Measures the runs that the result files lack, and publishes the results."""

from benchmarks.support.command import main

if __name__ == "__main__":
    main("end_to_end.baselines", "times", "steps", "powersgd", "agreement", "whole_run")

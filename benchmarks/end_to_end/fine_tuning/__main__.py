"""Fine-tunes distilgpt2 with seven methods, one after the other, and writes the results into the documents.

The study takes three to five hours on a quiet machine with two cores. It needs root or user namespaces,
transformers[torch], matplotlib, and Debian's package dict-gcide. It downloads the model.
"""

import argparse

from benchmarks.end_to_end.fine_tuning import long_runs
from benchmarks.publish import publish
from benchmarks.support.results import parse_arguments

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parse_arguments(parser, long_runs.RESULTS)
    long_runs.measure()
    publish("end_to_end.fine_tuning")

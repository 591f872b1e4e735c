"""Fine-tunes distilgpt2 in seven ways, one after the other, and writes the results into the documents.

The study takes about three hours on a quiet machine with two cores. It needs root or user namespaces, the extra
`transformers`, and Debian's package dict-gcide. It downloads the model.
"""

import argparse
from functools import partial

from benchmarks.end_to_end.fine_tuning.inputs import download_and_fine_tune
from benchmarks.end_to_end.fine_tuning.study import RESULTS, SETTING, runs
from benchmarks.publish import publish
from benchmarks.support.results import parse_arguments

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parse_arguments(parser, RESULTS)
    for method, number in runs():
        RESULTS.measure(
            partial(download_and_fine_tune, method, SETTING), method=method, round=number, **SETTING._asdict()
        )
    publish("end_to_end.fine_tuning")

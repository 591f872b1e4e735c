"""Fine-tunes distilgpt2 in seven ways, one after the other, and writes the results into the documents.

The study takes about three hours on a quiet machine with two cores. It needs root or user namespaces, the extra
`transformers`, and Debian's package dict-gcide. It downloads the model.
"""

import argparse
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import snapshot_download

import relaxc
from benchmarks.end_to_end.fine_tuning.study import RESULTS, SETTING, runs
from benchmarks.end_to_end.fine_tuning.training import fine_tune
from benchmarks.publish import publish
from benchmarks.support.data import DICTIONARY, read
from benchmarks.support.results import Row, parse_arguments
from relaxc.autotune.builds import build_default_plans


def dictionary_text() -> str:
    """Return a part of the dictionary, without its line breaks and without the source note that ends each entry."""
    entries = read(DICTIONARY, 1_000_000)[500_000:].decode("ascii", errors="ignore")
    return " ".join(entries.replace("[1913 Webster]", "").split())


def compile_plans() -> None:
    """Put the runtime and the kernels into the cache, so that no timed run waits for the compiler."""
    relaxc.compile("late_updates")
    relaxc.compile("low_rank")
    build_default_plans()


def measure(method: str) -> Row:
    print(f"--- {method}", flush=True)
    files = ["model.safetensors", "*.json", "merges.txt"]
    model = snapshot_download(SETTING.model, allow_patterns=files, ignore_patterns="*/*")
    compile_plans()
    with TemporaryDirectory() as folder:
        text = Path(folder, "dictionary.txt")
        text.write_text(dictionary_text())
        return fine_tune(method, SETTING, model, text)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parse_arguments(parser, RESULTS)
    for method, number in runs():
        RESULTS.measure(partial(measure, method), method=method, round=number, **SETTING._asdict())
    publish("end_to_end.fine_tuning")

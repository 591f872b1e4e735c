"""Fine-tunes distilgpt2 on two emulated hosts with DDP and under `relaxc run`, and estimates these times, too.

The run with DDP takes 20 minutes, and the rest 8 minutes. The study needs root or user namespaces, the extra
`transformers`, and Debian's package dict-gcide. It downloads the model.
"""

import argparse
import math
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import snapshot_download

from benchmarks.fine_tuning.study import (
    DDP,
    DEFAULT,
    ESTIMATE,
    HOSTS,
    MBIT,
    METHODS,
    MODEL,
    RESULTS,
    default_switch,
    target_loss,
)
from benchmarks.fine_tuning.training import fine_tune
from benchmarks.peers.settings import NETWORKS, with_spec
from benchmarks.peers.steps import measured_loss
from benchmarks.peers.study import Study
from benchmarks.peers.times import compile_default_plans, time_spec
from benchmarks.peers.worker import time_library
from benchmarks.quality.data import DICTIONARY, read
from benchmarks.steps.timing import SCALE, Cluster, on_cluster
from benchmarks.support.accelerator import gpt2_layers
from benchmarks.support.command import finish
from benchmarks.support.results import Row, parse_arguments


def dictionary_text() -> str:
    """Return a part of the dictionary, without its line breaks and without the source note that ends each entry."""
    entries = read(DICTIONARY, 1_000_000)[500_000:].decode("ascii", errors="ignore")
    return " ".join(entries.replace("[1913 Webster]", "").split())


def measure(method: str) -> Row:
    model = snapshot_download(
        MODEL, allow_patterns=["model.safetensors", "*.json", "merges.txt"], ignore_patterns="*/*"
    )
    compile_default_plans()
    with TemporaryDirectory() as folder:
        text = Path(folder, "dictionary.txt")
        text.write_text(dictionary_text())
        return fine_tune(method, model, text, math.inf if method == DDP else target_loss())


def emulate() -> Row:
    """Time a step of DDP and of the default's plan on the emulated accelerator, with the real computation time."""
    computing = RESULTS.one(method=DEFAULT)["computing"]
    cluster, layers = Cluster(HOSTS, MBIT, "0ms", computing), gpt2_layers(SCALE, blocks=6)
    step = time_spec(default_switch()[1], cluster, layers, SCALE)
    of_ddp = on_cluster(cluster, partial(time_library, "ddp", {}, layers, cluster.seconds, SCALE))["step"]
    return {"step": step, "step_of_ddp": of_ddp}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parse_arguments(parser, RESULTS)
    for method in METHODS:
        RESULTS.measure(partial(measure, method), method=method)
    RESULTS.measure(emulate, method=ESTIMATE)
    Study(NETWORKS["1G"], measured_loss).steps_of_seeds(with_spec(default_switch()[1]), 1.0)
    finish("fine_tuning")

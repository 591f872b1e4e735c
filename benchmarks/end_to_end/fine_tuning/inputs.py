"""Prepares the model, the text and the plans of a run."""

from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import snapshot_download

import relaxc
from benchmarks.end_to_end.fine_tuning.study import NAMED_SPECS, Setting
from benchmarks.end_to_end.fine_tuning.training import fine_tune
from benchmarks.support.data import DICTIONARY, read
from benchmarks.support.results import Row
from relaxc.autotune.builds import build_default_plans


def dictionary_text(characters: int) -> str:
    """Return a part of the dictionary, without its line breaks and without the source note that ends each entry."""
    entries = read(DICTIONARY, 500_000 + characters)[500_000:].decode("ascii", errors="ignore")
    return " ".join(entries.replace("[1913 Webster]", "").split())


def compile_plans() -> None:
    """Put the runtime and the kernels into the cache, so that no timed run waits for the compiler."""
    for spec in NAMED_SPECS.values():
        relaxc.compile(spec)
    build_default_plans()


def download_and_fine_tune(method: str, setting: Setting, characters: int = 500_000, evaluate_every: int = 1) -> Row:
    """Run `fine_tune` with the model from the Hub, on this many characters of the dictionary."""
    print(f"--- {method}", flush=True)
    files = ["model.safetensors", "*.json", "merges.txt"]
    model = snapshot_download(setting.model, allow_patterns=files, ignore_patterns="*/*")
    compile_plans()
    with TemporaryDirectory() as folder:
        text = Path(folder, "dictionary.txt")
        text.write_text(dictionary_text(characters))
        return fine_tune(method, setting, model, text, evaluate_every)

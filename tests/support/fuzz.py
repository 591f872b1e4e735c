"""Tests relaxc with random specs and random training scripts. Each fault is printed as a small case.

    fuzz.py --seconds 600                       new seeds; the stages share the time
    fuzz.py --stage workers --seed 7 --count 1  one seed again
    fuzz.py --stage workers FILE...             saved cases, or your own specs

The stages:

    text      a damaged spec must compile or get a diagnostic
    source    a random spec must give C++ and CUDA source
    paths     its optimized paths must match the interpreter bitwise, in numpy
    workers   real workers must match it too, also after a resume
    scripts   a random script for DDP or FSDP2 must train as it does with plain torch

Under tests/gpu/run.py, the workers train on the mock GPU.
"""

import argparse
import gc
import os
import random
import sys
import time
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import gpu
import torch
from folders import ROOT
from fuzzing import stages
from fuzzing.case import Case, Loop
from fuzzing.generator import random_case
from fuzzing.mutations import mutant, survives
from fuzzing.shrinking import shrink, smaller_cases
from pool import Pool
from random_scripts.comparison import Comparison
from random_scripts.generator import random_script
from random_scripts.script import Script

from relaxc.build.compiler import OPTIMIZE

SHARES = {"text": 1, "source": 1, "paths": 2, "workers": 6, "scripts": 5}
"""The relative time of each stage."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, help="cases to run instead of random ones")
    parser.add_argument("--stage", choices=SHARES, action="append", help="default: all stages")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed; default: a new one")
    parser.add_argument("--seconds", type=float, default=600, help="the time for all stages")
    parser.add_argument("--count", type=int, default=10**9, help="the largest number of seeds for each stage")
    parser.add_argument("--max-faults", type=int, default=5, help="the number of faults that ends a stage")
    parser.add_argument("--shrink", type=float, default=120, help="the seconds for shrinking one failing case")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "fuzz", help="the folder for failing cases")
    return parser.parse_args()


def random_cases(stage: str, seeds: range, seconds: float) -> Iterator[tuple[str, Case | Script]]:
    end = time.monotonic() + seconds
    draw = {"text": lambda seed: Case(Loop(), mutant(seed)), "scripts": random_script}.get(stage, random_case)
    for seed in seeds:
        yield str(seed), draw(seed)
        if time.monotonic() > end:
            return


def run_stage(name: str, stage: stages.Stage, cases: Iterable[tuple[str, Any]], options: argparse.Namespace) -> int:
    """Check the cases, print their faults and a summary, and return the number of faults."""
    counts: Counter[str] = Counter()
    for label, case in cases:
        verdict = stages.verdict_of(stage, case)
        counts["faults" if verdict.is_fault else verdict.kind] += 1
        if verdict.is_fault or (options.files and verdict.details):
            print(f"--- {name} {label}: {verdict.kind}\n{verdict.details}")
        if verdict.is_fault:
            smaller, suffix = (Script.shortened_variants, "py") if name == "scripts" else (smaller_cases, "relax")
            small = shrink(case, smaller, partial(has_fault, stage, verdict.kind), options.shrink)
            save_and_print(small, name, options.output / f"{name}_{label}.{suffix}")
        if counts["faults"] == options.max_faults:
            break
    print(f"{name}: {counts['ok']} ok, {counts['refused']} refused, {counts['faults']} faults", flush=True)
    return counts["faults"]


def has_fault(stage: stages.Stage, kind: str, case: Any) -> bool:
    return stages.verdict_of(stage, case).kind == kind


def save_and_print(case: Case | Script, stage: str, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(str(case))
    target = "fuzz-gpu" if "TEST_GPU" in os.environ else "fuzz"
    print(f'{case}repeat it with: make {target} ARGS="--stage {stage} {os.path.relpath(path, ROOT)}"\n', flush=True)


def prepare_process() -> None:
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), str(Path(__file__).parent)])  # for the pool's fork server
    os.environ.setdefault(OPTIMIZE, "0")
    torch.set_num_threads(1)  # The workers have one thread too, so matrix functions round alike.
    warnings.simplefilter("ignore", RuntimeWarning)  # numpy warns of each overflow.
    gc.freeze()  # Collections then skip the objects of torch's modules.
    gc.set_threshold(200_000)


def run(options: argparse.Namespace) -> int:
    """Run the stages, and return the exit status."""
    pool, device = Pool(), "cuda" if gpu.IS_MOCK else "cpu"
    comparison = Comparison(device)
    by_name = {
        "text": lambda case: survives(case.spec),
        "source": stages.source,
        "paths": stages.paths,
        "workers": partial(stages.workers, pool, device),
        "scripts": comparison.check,
    }
    shares = {name: SHARES[name] for name in options.stage or SHARES}
    saved = [(path.stem, (Script if path.suffix == ".py" else Case).parse(path.read_text())) for path in options.files]
    seeds, faults = range(options.seed, options.seed + options.count), 0
    if not saved:
        print(f"the first seed is {options.seed}", flush=True)
    for name, share in shares.items():
        own = [(label, case) for label, case in saved if isinstance(case, Script) == (name == "scripts")]
        cases = own if saved else random_cases(name, seeds, options.seconds * share / sum(shares.values()))
        faults += run_stage(name, by_name[name], cases, options)
    if comparison.scripts_with_plan:
        print(f"{comparison.scripts_with_plan} scripts have trained with a plan")
    pool.close()
    comparison.close()
    return 1 if faults else 0


if __name__ == "__main__":
    prepare_process()
    sys.exit(run(parse_arguments()))

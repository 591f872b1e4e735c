"""The runs of the library benchmark."""

from dataclasses import replace
from itertools import product
from operator import attrgetter

from benchmarks.convergence.library.tasks import TASKS
from benchmarks.convergence.library.training import ACCUMULATION, ALONE, DDP, STEPS, Run
from relaxc.base.resources import folder

NOT_IN_SUITE = ("three_bits", "two_bits", "low_rank")
"""The specs of the library that only the main benchmark of benchmarks/convergence measures."""

DELAY = "relax gradients { delay = 1 }"
FOUR_BITS = "relax gradients { compress = quadratic }"
UPDATES = "relax updates"
RING = "compress=8bit, topology=ring, delay=2"
STATEMENTS = ("relax gradients { compress = 8bit }", FOUR_BITS, DELAY, UPDATES, RING)
"""Short forms that run on all tasks, because the documents compare them."""
SHORT_FORMS = ("relax weights", UPDATES, RING)
"""With their defaults, `relax gradients` is DDP, and so is `relax momentum` during its warm-up of 1000 steps."""

TOPOLOGIES = ("ring", "random_pairs", "shift_one", "one_peer_exponential")
MEASURED_CODEC = "8bit"


def clause_lines(codec: str) -> list[str]:
    """Return the bare clauses with a codec, for each topology and each delay in the table of the language."""
    topologies = ("", *(f"topology={name}, " for name in TOPOLOGIES))
    return [f"compress={codec}, {topology}delay={delay}" for topology, delay in product(topologies, (0, 2, "async"))]


LONG = 4 * STEPS
LATE_OUTER_STEP = Run("relax updates { delay = 8 }")
"""Shows that the default outer momentum is safe with a delay of half a period."""
ACCUMULATED = Run(ACCUMULATION, steps=STEPS // 4, batch_factor=4, rate_factor=2.0)
SLOW_LINK = "20Mbps, 25ms"
ASYNCHRONOUS = ("adpsgd", "async_average", "async_bytegrad", "swarm", "swarm_8bit")

OWN_SETTINGS = {
    "demo": Run("demo", rate=0.003),
    "des_loc": Run("des_loc", rate=0.008),
    "dgc": Run("relax gradients for ndim < 2\nrelax with dgc { epoch = 100 }", rate=0.3),
    "ef_signsgd": Run("ef_signsgd", rate=1.0),
    "muloco": Run("muloco", optimizer="muon"),
    "one_bit_adam": Run("relax with one_bit_adam { warmup = 200, eps = 1e-4 }", rate=0.004),
    "post_local_sgd": Run("relax with post_local_sgd { start = 200 }"),
    "qadam": Run("relax with qadam { warmup = 200, eps = 1e-4 }", rate=0.008),
    "zero_one_adam": Run("relax with zero_one_adam { warmup = 200, double = 200 }", rate=0.004),
}
"""Specs that update the weights themselves need their own learning rate, and a warm-up must end within the run. MuLoCo
is compared with DDP and Muon."""


def library() -> dict[str, Run]:
    """The run of each spec of the library on the first task, except for NOT_IN_SUITE."""
    names = sorted(path.stem for path in folder("specs").glob("*.relax") if path.stem not in NOT_IN_SUITE)
    return {
        name: OWN_SETTINGS.get(name, Run(name, network=SLOW_LINK if name in ASYNCHRONOUS else "")) for name in names
    }


def scales() -> list[Run]:
    """DDP with its best learning rate at several lengths. On this scale a loss is read as a number of steps."""
    runs = [Run(DDP, task, steps) for task in TASKS for steps in (STEPS // 4, STEPS // 2, STEPS)]
    # The short runs of `gpt2` have too short a warm-up for the task's rate.
    runs = [replace(run, rate_factor=0.5) if run.task == "gpt2" and run.steps < STEPS else run for run in runs]
    runs += [Run(DDP, steps=steps) for steps in (2 * STEPS, LONG)]
    return runs + [Run(DDP, steps=steps, optimizer="muon") for steps in (STEPS // 2, STEPS)]


def scale_of(run: Run) -> list[Run]:
    """Return the runs of DDP that a run is compared with. They have up to twice its steps."""
    if run.spec == ACCUMULATION:
        run = replace(run, steps=run.steps * run.batch_factor)
    setting = attrgetter("task", "optimizer")
    return [each for each in scales() if setting(each) == setting(run) and each.steps <= 2 * run.steps]


def required() -> list[Run]:
    """The runs without which a spec may not be shipped: one for each spec and short form."""
    return list(dict.fromkeys([*library().values(), *map(Run, (ALONE, *SHORT_FORMS, *STATEMENTS))]))


def comparisons() -> list[Run]:
    """The runs whose efficiencies go into specs/efficiency.json, the most important run first."""
    on_all_tasks = (Run(spec, task) for task in TASKS for spec in (ALONE, DDP, *STATEMENTS))
    longer = (Run(spec, steps=LONG) for spec in (ALONE, "diloco", UPDATES))
    return list(dict.fromkeys([*required(), ACCUMULATED, *on_all_tasks, *longer]))


def all_runs() -> list[Run]:
    """All runs in the order in which they are trained. Each comparison follows its scale."""
    runs = (*comparisons(), LATE_OUTER_STEP, *map(Run, clause_lines(MEASURED_CODEC)))
    return list(dict.fromkeys(each for run in runs for each in (*scale_of(run), run)))

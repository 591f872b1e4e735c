"""The runs of the quality benchmark."""

from dataclasses import replace

from benchmarks.quality.tasks import TASKS
from benchmarks.quality.training import ALONE, DDP, STEPS, Run
from relaxc.resources import folder

SUGGESTED = (
    DDP,
    "bf16",
    "quickstart",
    "late_gradients",
    "late_updates",
    "late_signs",
    "relax updates { compress = 4bit }",
)
"""The plans that `relaxc tune` compares, from the most exact to the most relaxed."""

DELAY = "relax gradients { delay = 1 }"
FOUR_BITS = "relax gradients { compress = 4bit }"
UPDATES = "relax updates"
STATEMENTS = ("relax gradients { compress = 8bit }", FOUR_BITS, DELAY, UPDATES)
"""Short forms that run on all tasks, because the documents compare them."""
SHORT_FORMS = ("relax weights", UPDATES)
"""With their defaults, `relax gradients` is DDP, and so is `relax momentum` during its warm-up of 1000 steps."""

LONG = 4 * STEPS
SLOW_LINK = "20Mbps, 25ms"
ASYNCHRONOUS = ("adpsgd", "async_average", "async_bytegrad", "swarm", "swarm_8bit")

OWN_SETTINGS = {
    "demo": Run("demo", rate=0.003),
    "des_loc": Run("des_loc", rate=0.008),
    "dgc": Run("relax gradients for ndim < 2\nrelax with dgc { epoch = 100 }", rate=0.3),
    "ef_signsgd": Run("ef_signsgd", rate=1.0),
    "one_bit_adam": Run("relax with one_bit_adam { warmup = 200, eps = 1e-4 }", rate=0.004),
    "post_local_sgd": Run("relax with post_local_sgd { start = 200 }"),
    "qadam": Run("relax with qadam { warmup = 200, eps = 1e-4 }", rate=0.008),
    "zero_one_adam": Run("relax with zero_one_adam { warmup = 200, double = 200 }", rate=0.004),
}
"""Specs that update the weights themselves need their own learning rate, and a warm-up must end within the run."""


def library() -> dict[str, Run]:
    """The run of each spec of the library on the first task."""
    names = sorted(path.stem for path in folder("specs").glob("*.relax"))
    return {
        name: OWN_SETTINGS.get(name, Run(name, network=SLOW_LINK if name in ASYNCHRONOUS else "")) for name in names
    }


def scales() -> list[Run]:
    """DDP at several lengths. These runs are the scale on which a loss is read as a number of steps."""
    runs = [Run(DDP, task, steps) for task in TASKS for steps in (STEPS // 4, STEPS // 2, STEPS)]
    runs += [Run(DDP, steps=steps) for steps in (2 * STEPS, LONG)]
    return runs + [Run(DDP, steps=steps, workers=8) for steps in (STEPS // 4, STEPS // 2, STEPS)]


def other_seeds() -> list[Run]:
    """DDP with other first weights and batches, which shows the noise of a single run."""
    return [Run(DDP, task, seed=1) for task in TASKS]


def under_all_conditions(spec: str) -> list[Run]:
    first = Run(spec)
    others = [replace(first, steps=LONG), replace(first, workers=8), replace(first, data="divided")]
    return [*(Run(spec, task) for task in TASKS), *others]


def comparisons() -> list[Run]:
    """The runs whose efficiencies go into specs/efficiency.json."""
    runs = [run for spec in (ALONE, *SUGGESTED) for run in under_all_conditions(spec)]
    runs += [Run(spec, task) for spec in STATEMENTS for task in TASKS]
    runs += [Run(UPDATES, steps=LONG), Run("diloco", steps=LONG), *map(Run, SHORT_FORMS)]
    return list(dict.fromkeys([*runs, *library().values()]))


def all_runs() -> list[Run]:
    return list(dict.fromkeys([*scales(), *other_seeds(), *comparisons()]))

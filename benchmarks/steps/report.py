"""The texts and the targets of the steps on an emulated accelerator."""

from collections.abc import Iterator
from statistics import median

from benchmarks.support.results import Results, Row
from benchmarks.support.tables import table
from benchmarks.support.targets import Target
from relaxc.planner import ladder

SCRIPTS = ("links", "link_limit", "tracing", "processor_time", "choice", "overhead")
LINKS, LINK_LIMIT, TRACING, PROCESSOR, CHOICE, OVERHEAD = Results.of_scripts(__file__, *SCRIPTS)
CHOSEN, FIRST_TIMED_STEP = "relaxc run --up-to fastest", 30
HIDDEN, NEAR_BEST = 1.1, 1.1
"""The bounds of a step relative to its computing, and of a time to a loss relative to the best rung's time."""
SLOW_MBIT = 1000
"""The bound `HIDDEN` applies up to this rate. On a faster link, the best plan may wait a little for the network."""
LONGEST_DDP_STEP = 5
"""If a run without a spec took more seconds than this for a step with `allreduce`, that step stands for DDP's step."""
ALONE, SPECS = "no exchange", ("quickstart", "late_gradients", "late_updates")
NEAR_BOUND = 1.1
DEFAULT_TO_LOSS = {1000: 2.0, 10_000: 1.08}
"""For each link rate in Mbit/s, the target for the default tier's time to a loss, relative to computing alone."""
TORCHFT_TO_LOSS = 1.59
"""The same ratio for torchft's DiLoCo at 1 Gbit/s, from the study of peers."""


def _cluster(row: Row) -> str:
    delay = f", {row['delay'].removesuffix('ms')} ms" if row["delay"].endswith("ms") else ""
    return f"{row['hosts']} hosts x {row['per_host']}, {row['mbit'] / 1000:g} Gbit/s{delay}"


def links() -> str:
    header = ["seconds of a step", ALONE, "DDP", *(f"`{spec}`" for spec in SPECS)]
    rows = ([_cluster(row), *(f"{median(row[name]):.2f}" for name in (ALONE, "DDP", *SPECS))] for row in LINKS.rows())
    return table(header, rows)


def _relative_time_to_loss(row: Row, spec: str) -> float:
    return median(row[spec]) / median(row[ALONE]) / ladder.efficiency_of(spec, row["hosts"]).median


def link_limit() -> str:
    def cells(row: Row, spec: str) -> list[str]:
        step = median(row[spec])
        bounds = (f"{bound:.3f} s ({step / bound:.2f})" for bound in row["bounds"][spec].values())
        return [_cluster(row), f"`{spec}`", f"{step:.3f} s", *bounds, f"{_relative_time_to_loss(row, spec):.2f}"]

    header = ["cluster", "plan", "step", "bound of the bytes", "bound of the gradients", "time to a loss"]
    return table(header, (cells(row, spec) for row in LINK_LIMIT.rows() for spec in row["bounds"]))


def _bounds_of_link_limit() -> Iterator[tuple[str, tuple[float, float]]]:
    """Yield each target for the plans that round gradients: its name, and then its bound and its measured value."""
    default_tier = ladder.shipped().specs[1 : ladder.shipped().limit() + 1]
    for row in LINK_LIMIT.rows():
        for spec in default_tier:
            ratio = median(row[spec]) / row["bounds"][spec]["bytes"]
            yield f"`{spec}` on {_cluster(row)}: step relative to the bound of the bytes", (NEAR_BOUND, ratio)
        to_loss = {spec: _relative_time_to_loss(row, spec) for spec in row["bounds"]}
        name = f"on {_cluster(row)}: time to a loss relative to computing alone"
        yield f"the default {name}", (DEFAULT_TO_LOSS[row["mbit"]], min(to_loss[spec] for spec in default_tier))
        if row["mbit"] == SLOW_MBIT:
            yield f"rounded gradients {name}", (TORCHFT_TO_LOSS, min(to_loss.values()))


def _traced_and_untraced(reverse: bool) -> tuple[float, float]:
    row = TRACING.one(reverse=reverse)
    return median(row["traced"]), median(row["untraced"])


def tracing() -> str:
    names = {False: "in the order of their use", True: "in the opposite order"}
    rows = ([name, *(f"{each:.2f} s" for each in _traced_and_untraced(reverse))] for reverse, name in names.items())
    return table(["the layers are registered", "step with the trace", "step without it"], rows)


def overhead() -> str:
    rows = (
        [
            name,
            *(f"{1000 * row[each]:.2f} ms" for each in ("torch", "relaxc")),
            f"{row['relaxc'] / row['torch']:.3f}",
            "yes" if row["same_bits"] else "no",
        ]
        for name, row in OVERHEAD.one().items()
    )
    return table(["script", "step without relaxc", "under `relaxc run`", "ratio", "same bits"], rows)


def _added(method: str) -> float:
    row = PROCESSOR.one()
    return row[method] - row[ALONE]


def processor_time() -> str:
    rows = ([f"`{spec}`", f"{1000 * _added(spec):.0f} ms", f"{_added(spec) / _added('DDP'):.2f}"] for spec in SPECS)
    ddp = ["DDP", f"{1000 * _added('DDP'):.0f} ms", "1.00"]
    return table(["exchange", "added processor time", "relative to DDP"], [ddp, *rows])


def _choices() -> Iterator[tuple[Row, float, dict[str, Row]]]:
    """Yield each run without a spec, the seconds of computing alone, and the other methods on its cluster by name."""
    for row in CHOICE.rows(method=CHOSEN):
        same = CHOICE.rows(**{key: row[key] for key in ("hosts", "mbit", "delay", "seconds", "per_host")})
        others = {other["method"]: other for other in same if other["method"] != CHOSEN}
        if "DDP" not in others and row["first_rung"] > LONGEST_DDP_STEP:
            others["DDP"] = {"method": "allreduce", "step": row["first_rung"], "efficiency": 1.0}
        if {"DDP", ALONE} <= others.keys():
            yield row, others.pop(ALONE)["step"], others


def to_loss(row: Row) -> float:
    return row["step"] / row["efficiency"]


def _row_of_choice(row: Row, alone: float, others: dict[str, Row]) -> list[str]:
    ddp, best = others["DDP"]["step"], min(others.values(), key=to_loss)
    steps = (f"{seconds:.3g} s" for seconds in (row["step"], alone, ddp))
    other = f"`{best['method']}`, {to_loss(best) / ddp:.3g}"
    return [_cluster(row), f"`{row['chosen']}`", str(row["since"]), *steps, f"{to_loss(row) / ddp:.3g}", other]


def choice() -> str:
    header = ["cluster", "chosen", "from step", "step", "computing alone", "DDP's step", "time to a loss, of DDP's"]
    return table([*header, "best other run"], (_row_of_choice(*each) for each in _choices()))


def _bounds_of_choice() -> Iterator[tuple[str, tuple[float, float]]]:
    """Yield the name of each target of a run without a spec, with its bound and its measurement."""
    for row, alone, others in _choices():
        name, runs, ddp = f"without a spec on {_cluster(row)}", [row, *others.values()], others["DDP"]["step"]
        shortest = min(map(to_loss, runs))
        yield f"{name}: the step of the last switch", (FIRST_TIMED_STEP, row["since"])
        yield f"{name}: time to a loss relative to the best rung", (NEAR_BEST, to_loss(row) / shortest)
        yield f"{name}: time to a loss relative to DDP", (1.03, to_loss(row) / ddp)
        if row["mbit"] <= SLOW_MBIT:
            yield f"{name}: step relative to computing alone", (HIDDEN, row["step"] / alone)
        if ddp < 1.03 * alone:
            yield f"{name}: switches although DDP hardly waits", (0, row["chosen"] != "allreduce")


def targets() -> Iterator[Target]:
    (in_order, untraced), (reversed_order, untraced_reversed) = map(_traced_and_untraced, (False, True))
    bounds = {
        "`quickstart` at 10 Gbit/s and 25 ms: seconds of a step": (0.35, median(LINKS.one(delay="25ms")["quickstart"])),
        "GPT-2: traced step relative to an untraced step": (1.02, in_order / untraced),
        "layers out of order: traced step relative to an untraced step": (0.9, reversed_order / untraced_reversed),
        "`quickstart`: added processor time relative to DDP": (0.8, _added("quickstart") / _added("DDP")),
        **{
            f"{name}, where no plan pays: step relative to torch's": (1.01, row["relaxc"] / row["torch"])
            for name, row in OVERHEAD.one().items()
        },
        **dict(_bounds_of_choice()),
        **dict(_bounds_of_link_limit()),
    }
    return (Target(name, bound, measured, at_most=True) for name, (bound, measured) in bounds.items())


TEXTS = {text.__name__: text for text in (links, link_limit, tracing, processor_time, choice, overhead)}
PLOTS = {}

"""The texts and the targets of the time that relaxc itself costs."""

from collections.abc import Iterator

from benchmarks.support.results import Results
from benchmarks.support.targets import Target

STARTS, COMMANDS = Results.of_scripts(__file__, "start_time", "command_time")
FLUENT, ATTENTIVE = 1, 10
"""The seconds after which a wait interrupts a user's thought, and after which the user turns to another task (Nielsen,
Usability Engineering, 1993). A user notices the whole time of a command, and not the parts of imports and compiler."""


def start() -> str:
    equal, different = (STARTS.one(weights=weights) for weights in ("equal", "different"))
    return (
        "On a link of 200 Mbit/s with a latency of 20 ms, wrapping a 16.8 MB model and running its first step with "
        f"`four_bits` take {equal['relaxc']:.1f} s if all workers have the same weights, and "
        f"{different['relaxc']:.1f} s if they don't. "
        f"With DDP they take {equal['DDP']:.1f} s and {different['DDP']:.1f} s."
    )


def commands() -> str:
    row = COMMANDS.one()
    return (
        f"`relaxc check {row['spec']}` takes {row['check']:.2f} s. `relaxc compile` takes "
        f"{row['compile_without_cache']:.1f} s, and {row['compile']:.2f} s if the plan is in the cache."
    )


def targets() -> Iterator[Target]:
    row = COMMANDS.one()
    bounds = {
        # relaxc adds a fixed number of round trips, so a ratio would only show how small the model is.
        "wrapping and the first step: seconds more than with DDP": (
            1.5,
            max(each["relaxc"] - each["DDP"] for each in STARTS.rows()),
        ),
        "`relaxc check`: seconds": (FLUENT, row["check"]),
        "`relaxc compile` from the cache: seconds": (FLUENT, row["compile"]),
        "`relaxc compile` after an edit: seconds": (ATTENTIVE, row["compile_without_cache"]),
    }
    return (Target(name, bound, measured, at_most=True) for name, (bound, measured) in bounds.items())


TEXTS = {"start": start, "commands": commands}
SOURCES = {"start": [STARTS], "commands": [COMMANDS]}
PLOTS = {}

"""The tables, the plot and the targets of the CPU kernels."""

from collections.abc import Iterator

from matplotlib.figure import Figure

from benchmarks.support import plots
from benchmarks.support.results import Results
from benchmarks.support.tables import table
from benchmarks.support.targets import Target

CODECS, PYTORCH = Results.of_scripts(__file__, "codec_speed", "against_pytorch")
KERNELS = {
    "encode": "encode",
    "decode": "decode",
    "encode_with_feedback": "encode and update the residual",
    "average": "decode four messages and encode their mean",
}
QUANTIZERS = ("bf16", "8bit", "absmax", "minmax(4)")
"""The codecs that should encode and decode nearly as fast as memcpy."""
DEFAULT = ("fitted(4)", "fitted(3)", "fitted(2.5)")
"""The codecs of the autotuner's candidates."""
RECOMMENDED = ("bf16", "4bit", "2bit", "1bit")
"""The codecs that the guides recommend for a named spec."""


def codec_speed(figure: Figure) -> None:
    rows = sorted(CODECS.rows(), key=lambda row: row["encode"] / row["memcpy"])
    axes = figure.subplots()
    for kernel, shift, colour in (("encode", -0.2, plots.RELAXC), ("decode", 0.2, plots.COLOURS[1])):
        speeds = [row["memcpy"] / row[kernel] for row in rows]
        axes.bar([place + shift for place in range(len(rows))], speeds, 0.4, color=colour, label=kernel)
    axes.axhline(1, color=plots.BASELINE, linewidth=1, linestyle="--", label="memcpy of the f32 tensor")
    axes.set_xticks(range(len(rows)), [row["codec"] for row in rows], rotation=35, ha="right", rotation_mode="anchor")
    axes.set(ylabel="speed relative to memcpy")
    axes.margins(x=0.01)
    figure.legend(loc="outside upper center", ncols=3)


def against_pytorch() -> str:
    rows = [
        (
            f"`{row['codec']}`: {KERNELS[row['kernel']]}",
            f"{1000 * row['relaxc']:.0f} ms",
            *(f"{row[other] / row['relaxc']:.1f}" for other in ("eager", "compiled")),
        )
        for row in PYTORCH.rows()
    ]
    return table(["kernel", "time", "speed-up over eager PyTorch", "over `torch.compile`"], rows)


def gigabits(codec: str) -> float:
    """Return the Gbit/s of f32 values that one core encodes and decodes."""
    row = CODECS.one(codec=codec)
    return 32 * row["elements"] / (row["encode"] + row["decode"]) / 1e9


def rates() -> str:
    listed = ", ".join(f"{gigabits(codec):.0f} Gbit/s with `{codec}`" for codec in (*DEFAULT, *RECOMMENDED))
    return f"One core encodes and decodes f32 values at {listed}."


def targets() -> Iterator[Target]:
    quantizers = [CODECS.one(codec=codec) for codec in QUANTIZERS]
    slowest = min(row["memcpy"] / row[kernel] for row in quantizers for kernel in ("encode", "decode"))
    yield Target("the slowest kernel of `bf16`, `minmax` and `absmax`: speed relative to memcpy", 0.8, slowest)
    # A codec pays only if it handles the values faster than the link would carry them uncompressed.
    yield Target("the slowest recommended codec: Gbit/s of f32 on one core", 10, min(map(gigabits, RECOMMENDED)))
    yield Target("the slowest codec of the default: Gbit/s of f32 on one core", 8, min(map(gigabits, DEFAULT)))
    # Kernels that are as fast as memcpy all wait for the memory, so only noise decides which of them is ahead.
    ratios = (row["relaxc"] / max(min(row["eager"], row["compiled"]), row["memcpy"]) for row in PYTORCH.rows())
    yield Target("each kernel: time relative to PyTorch's best, or to memcpy if longer", 1, max(ratios), at_most=True)


TEXTS = {"against_pytorch": against_pytorch, "rates": rates}
SOURCES = {"against_pytorch": [PYTORCH], "rates": [CODECS]}
PLOTS = {"codec_speed": codec_speed}

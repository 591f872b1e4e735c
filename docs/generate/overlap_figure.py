"""The figure of buckets that are exchanged during the backward pass."""

from dataclasses import replace

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.support.plots import BASELINE
from docs.generate.timelines import (
    BACKWARD,
    FORWARD,
    LAYERS,
    MODEL,
    NETWORK_LANES,
    draw_box,
    draw_lanes,
    joined,
    predicted,
)
from relaxc.predict.simulator.timeline import Activity

NETWORK = "1Gbps, 100us"
BUCKET_COLOURS = ("#0b6bcb", "#00875f", "#c25400", "#7a5195")
LATE = replace(MODEL, parameters=tuple(replace(p, ready=None) for p in MODEL.parameters))
"""The predictor sends a gradient without a time at the end of the backward pass."""
ROWS = {
    "Without overlap, the exchange starts after the backward pass": ("allreduce", LATE),
    "With overlap, each bucket is sent as soon as it is ready": ("allreduce", MODEL),
    "With overlap and 4 bits, little is left to wait for": ("relax gradients { compress = 4bit }", MODEL),
}
MS = 1000


def draw(figure: Figure) -> None:
    figure.set_size_inches(8, 3.9)
    runs = [predicted(spec, NETWORK, 1, model) for spec, model in ROWS.values()]
    end = max(starts[-1] for _, starts in runs)
    for axes, title, (spans, starts) in zip(figure.subplots(len(ROWS), sharex=True), ROWS, runs, strict=True):
        draw_lanes(axes, ("computes", "sends"), MS * end)
        _draw_iteration(axes, spans)
        axes.set_title(title, loc="left")
        axes.set_title(f"{MS * starts[-1]:.0f} ms", loc="right")
    axes.set_xlabel("milliseconds; the numbers are buckets")


def _draw_iteration(axes: Axes, spans: list[Activity]) -> None:
    (step,) = (span for span in spans if span.label == "step")
    backward_end = max(span.end for span in spans if span.label == "backward")
    draw_box(axes, 0, 0, MS * FORWARD, BASELINE, "forward")
    draw_box(axes, 0, MS * step.start, MS * step.end, BASELINE, "step")
    if step.start - backward_end > FORWARD / 2:
        axes.text(MS * (backward_end + step.start) / 2, 0, "waits", ha="center", va="center_baseline", size=8)
    fraction = (backward_end - FORWARD) / LAYERS
    for bucket, colour in enumerate(BUCKET_COLOURS):
        start = FORWARD + bucket * fraction
        draw_box(axes, 0, MS * start, MS * (start + fraction), colour, f"back {bucket + 1}")
        sent = joined((span for span in spans if span.lane in NETWORK_LANES and span.bucket == bucket), BACKWARD)
        draw_box(axes, 1, MS * sent[0][0], MS * sent[-1][1], colour, str(bucket + 1))

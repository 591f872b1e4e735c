"""Predicts and draws the timelines of the figures, with the predictor of `relaxc predict` and an invented model."""

from collections.abc import Iterable

from matplotlib.axes import Axes
from msgspec.structs import replace

from relaxc.compiler import pipeline
from relaxc.model.profile import ParameterTimes, Profile
from relaxc.predict.network_text import parse_network
from relaxc.predict.simulator.forecast import Forecast
from relaxc.predict.simulator.timeline import Activity

NETWORK_LANES = ("link", "latency")
"""The lanes of the predictor that a figure shows as one."""
WORKERS, LAYERS, SHAPE = 4, 4, (512, 1024)
FORWARD, BACKWARD, STEP = 0.03, 0.06, 0.01
MODEL = Profile(
    FORWARD, BACKWARD, STEP,
    tuple(
        ParameterTimes(f"{n}.weight", SHAPE, "f32", BACKWARD * (1 - n / LAYERS), FORWARD * n / LAYERS)
        for n in range(LAYERS)
    ),
)  # fmt: skip
"""Four equal layers with 8 MiB of gradients, and a step of 0.1 s."""


def predicted(spec: str, network: str, iterations: int, model: Profile = MODEL) -> tuple[list[Activity], list[float]]:
    """Return the activities and the start times of the iterations, for a plan with one bucket for each layer."""
    manifest = pipeline.manifest_of(pipeline.read_spec(spec), {}, "figure", WORKERS)
    manifest = replace(manifest, first_bucket_bytes=1, bucket_bytes=1, compressed_bucket_bytes=1)
    return Forecast(manifest, model, WORKERS).simulate(parse_network(network), iterations)


def draw_lanes(axes: Axes, names: Iterable[str], end: float) -> None:
    """Prepare `axes` for boxes: an empty lane for each name, from the top down, and a time axis from 0 to `end`."""
    names = list(names)
    axes.barh(range(len(names)), end, height=0.8, color="#f1f3f5")
    axes.set_yticks(range(len(names)), names)
    axes.set(xlim=(0, end), ylim=(len(names) - 0.4, -0.6))
    axes.tick_params(left=False)
    axes.spines["left"].set_visible(False)


def draw_box(axes: Axes, lane: int, start: float, end: float, colour: str, text: str = "") -> None:
    """Draw a box in a lane. Its white edge separates it from the next box."""
    axes.barh(lane, end - start, left=start, height=0.8, color=colour, edgecolor="white", linewidth=0.6)
    if text:
        axes.text((start + end) / 2, lane, text, ha="center", va="center_baseline", color="white", size=8)


def joined(spans: Iterable[Activity], gap: float) -> list[tuple[float, float]]:
    """Return the times that the spans cover. Gaps shorter than `gap`, which would be invisible, are closed."""
    covered: list[tuple[float, float]] = []
    for start, end in sorted((span.start, span.end) for span in spans):
        if covered and start <= covered[-1][1] + gap:
            covered[-1] = covered[-1][0], max(end, covered[-1][1])
        else:
            covered.append((start, end))
    return covered

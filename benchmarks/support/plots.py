"""The common style of all plots."""

from collections.abc import Callable
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

RELAXC, BASELINE, OTHER = "#0b6bcb", "#4a4f57", "#a9b0ba"
"""The colours of a plan of relaxc, of DDP, and of other libraries."""
COLOURS = (RELAXC, "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#7a5195")
"""The colours of curves. Most are from the palette of Okabe and Ito, which colour-blind readers can tell apart."""
STYLE = {
    "figure.figsize": (8, 3.2),
    "figure.constrained_layout.use": True,
    "font.size": 9.5,
    "axes.prop_cycle": mpl.cycler(color=COLOURS),
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 10,
    "axes.titleweight": "bold",
    "axes.axisbelow": True,
    "grid.color": "#e6e8eb",
    "legend.frameon": False,
    "lines.linewidth": 1.8,
    "svg.fonttype": "none",  # text stays text, so files are small and a test can read their numbers
    "svg.hashsalt": "relaxc",  # the same plot gives the same file
}


def save(draw: Callable[[Figure], None], path: Path) -> None:
    """Call `draw` with an empty figure, and write the figure to `path`, whose suffix selects the format."""
    with mpl.rc_context(STYLE):
        figure = Figure()
        draw(figure)
        metadata = {"Date": None, "Creator": None} if path.suffix == ".svg" else None
        figure.savefig(path, dpi=130, metadata=metadata)

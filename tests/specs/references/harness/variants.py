"""Variants of specs: other arguments and topologies. Each has the text of the spec, its reference, and the
settings of the reference."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from references.harness.codes import quadratic


@dataclass(frozen=True)
class Variant:
    """A file with the text `links` replaces LINKS in `text`."""

    text: str
    of: str
    settings: dict[str, Any] = field(default_factory=dict)
    workers: tuple[int, ...] = (2, 3)
    links: str = ""


SQUEEZED: dict[str, Callable[..., Any] | bool] = {"code": quadratic, "owner_remembers": False}
ARGUMENTS = {
    "late": Variant("relax gradients { delay = 3, compensate = none }", "delayed_sgd", {"late": 3}),
    "constant momentum": Variant(
        "relax updates { every = 5, rate = 0.7, momentum = 0.9, ramp = 0 }", "diloco", {"period": 5}
    ),
    "rising momentum": Variant(
        "relax updates { every = 2, rate = 0.7, momentum = 0.9, ramp = 0.5 }", "diloco", {"period": 2, "ramp": 0.5}
    ),
    "quadratic worker": Variant(
        "relax gradients { compress = quadratic, feedback = worker, route = all }", "double_squeeze", SQUEEZED
    ),
    "capped signs": Variant(
        "relax gradients { compress = 1bit, feedback = capped, route = all }", "double_squeeze", {"cap_block": 2048}
    ),
    "slow momentum": Variant(
        "relax with slowmo { period = 5, beta = 0.8, alpha = 0.7 }", "slowmo", {"period": 5, "beta": 0.8, "alpha": 0.7}
    ),
    "stiff springs": Variant("relax with easgd { period = 1, beta = 0.5 }", "easgd", {"period": 1, "beta": 0.5}),
    "gamma": Variant("relax with deepsqueeze { gamma = 0.2, topology = complete }", "deepsqueeze", {"gamma": 0.2}),
    "near": Variant(
        "relax with moniqua { compress = modulo(8bit, unit = 0.008) }", "moniqua", {"unit": 0.008}, (2, 3, 4)
    ),
}

FULL = "relax gradients for ndim < 2\n"
SELECTING = {
    **{
        f"{count} of each": Variant(f"{FULL}relax gradients {{ compress = topk({count}) }}", "topk", {"part": count})
        for count in (1, 9, 1200)
    },
    "a tenth": Variant(
        f"{FULL}relax gradients {{ compress = randomk(10%), feedback = worker }}", "random_k", {"block": 10}
    ),
    "a seventh": Variant("relax with sparta { part = 14% }", "sparta", {"block": 7}),
    "longer momentum": Variant(
        f"{FULL}relax with dgc {{ momentum = 0.5, clip = 9, epoch = 5 }}",
        "dgc",
        {"momentum": 0.5, "clip": 9.0, "epoch": 5},
    ),
    "small blocks": Variant(
        f"{FULL}relax with demo {{ decay = 0.9, side = 16, keep = 4 }}", "demo", {"decay": 0.9, "side": 16, "keep": 4}
    ),
}

# --- directed graphs with unequal degrees

UNEVEN = {
    2: "0 1\n1 0",
    3: "0 1\n1 2\n2 0\n0 2",
    4: "0 1\n1 2\n2 3\n3 0\n0 2\n0 3",
    5: "0 1\n1 2\n2 3\n3 4\n4 0\n0 2\n0 3\n2 1",
}
"""Strongly connected graphs in which the number of in-neighbours differs."""
WEIGHTED = {3: "0 1 0.5\n1 2 0.75\n2 0 0.2\n0 2 0.3", 4: "0 1 0.1\n1 2 0.9\n2 3 0.5\n3 0 0.25\n0 2 0.6\n2 0 0.4"}
ALL_AWAY = "0 1 1\n1 2 1\n2 0 0.5"
"""A graph whose workers have a self weight of zero."""


def over(name: str, links: dict[int, str], called: str) -> dict[str, Variant]:
    text = f'relax with {name} {{ topology = arrows("LINKS") }}'
    return {f"{name} over {called} {n}": Variant(text, name, {}, (n,), links[n]) for n in links}


GRAPHS = {
    **over("sgp", UNEVEN, "uneven"),
    **over("osgp", UNEVEN, "uneven"),
    **over("sgp", WEIGHTED, "weighted"),
    **over("osgp", WEIGHTED, "weighted"),
    **over("sgp", {3: ALL_AWAY}, "all away"),
    "osgp late": Variant("relax with osgp { late = 3, topology = exponential }", "osgp", {"late": 3}, (2, 5)),
}

VARIANTS = {**ARGUMENTS, **SELECTING, **GRAPHS}

FIVE = {"demo", "dgc", "osgp", "random_k", "sgp", "sparta", "topk"}
"""Specs that are also tested with five workers, since all workers receive all messages or the graph is more than a
ring."""

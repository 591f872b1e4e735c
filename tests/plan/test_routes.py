"""Properties of routes that compiler/ir/verifier.py does not check."""

import pytest

from relaxc.plan.routes import ROUTES, Message, Receive, Run, Send, gather_kernels, gather_phases


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_a_sum_is_a_mean_without_the_division(route):
    means, sums = route.kernels("both", "mean"), route.kernels("both", "sum")
    assert any(k.averages for k in means) and not any(k.averages for k in sums)
    assert [(k.name, k.inputs, k.residual, k.owner) for k in means] == [
        (k.name, k.inputs, k.residual, k.owner) for k in sums
    ]
    told = " ".join(route.describe("sum", "at the end of an iteration, each worker"))
    assert told.startswith("at the end of an iteration") and "mean" not in told and "divides" not in told


def test_kernels_of_gather():
    kernels = {kind: gather_kernels(kind, "none")[1] for kind in ("mix", "mean", "sum", "max")}
    assert {kind: (k.kind, k.averages) for kind, k in kernels.items()} == {
        "mix": ("mix", False), "mean": ("sum", True), "sum": ("sum", False), "max": ("max", False),
    }  # fmt: skip
    assert gather_kernels("mix", "worker")[0].residual and not gather_kernels("mix", "none")[0].residual


def test_gather_inputs_are_in_rank_order():
    out, back = gather_phases(2, (5, 0), (5, 1))
    own = Message(0, 0)
    assert out == (Run("encode", 0, output=own), Send(own, 2, 5, 0), Send(own, 2, 1, 0))
    assert back == (
        Receive(own, 5, 5, 0), Receive(own, 0, 0, 0), Run("gather", 0, ((0, own), (2, own), (5, own))),
    )  # fmt: skip


def test_gather_without_neighbours():
    assert gather_phases(0, (), ()) == (
        (Run("encode", 0, output=Message(0, 0)),),
        (Run("gather", 0, ((0, Message(0, 0)),)),),
    )

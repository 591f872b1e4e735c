"""Traces a model with torch.export, which needs neither the values of the weights nor memory for the activations."""

import io
import logging
from contextlib import ExitStack, redirect_stderr
from typing import Any

import torch
from torch import nn

from relaxc.base.torch_compat.objects import all_parameters, uncompiled
from relaxc.base.torch_compat.tensors import FakeTensorMode, tree_map_only
from relaxc.base.user_code import describe
from relaxc.model.trace.graph import Sample, outputs_in
from relaxc.model.trace.tracer import keeping_state, trace_pass
from relaxc.plan.manifest import ModelTrace


def trace_exported(model: nn.Module, sample: Sample) -> ModelTrace:
    """Export the model's FX graph, run it, and trace this pass.

    The graph runs on fake tensors. Autograd then shows which operations have a gradient, under the same names as in
    training. If the export fails, the trace's `failure` says why.
    """
    try:
        with keeping_state(model), torch.enable_grad(), redirect_stderr(io.StringIO()), ExitStack() as stack:
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable()  # A failed export logs and prints its partial graph.
            graph = torch.export.export(_Call(uncompiled(model), sample), (), strict=False).module()
            with FakeTensorMode(allow_non_fake_inputs=True) as mode:
                fakes = {id(p): mode.from_tensor(p) for p in all_parameters(model)}
                output = torch.func.functional_call(graph, {n: fakes[id(p)] for n, p in graph.named_parameters()}, ())
    except Exception as error:  # noqa: BLE001 - the model's own code may raise anything
        return ModelTrace(failure=f"torch.export has failed: {describe(error)}")
    return trace_pass(model, output, fakes)


class _Call(nn.Module):
    """Calls the model. torch.export would refuse arguments and outputs of unknown classes, such as caches."""

    def __init__(self, model: nn.Module, sample: Sample) -> None:
        super().__init__()
        self.model = model
        self._copy_sample: Any = lambda: tree_map_only(torch.Tensor, torch.clone, sample)

    def forward(self) -> list[torch.Tensor]:
        args, kwargs = self._copy_sample()
        return outputs_in(self.model(*args, **kwargs))

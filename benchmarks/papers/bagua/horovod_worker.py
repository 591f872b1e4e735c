"""Times the steps of Horovod on one worker, which MPI has started. This environment has no relaxc.

The argument is a JSON object with the arguments of `time_models`. Rank 0 prints the result as JSON.
"""

import json
import statistics
import sys
import time

import horovod.torch as hvd
import torch

from benchmarks.support.accelerator import Accelerated, Layers


def milliseconds(model: Accelerated, name: str, compression: object, warm_up: int, steps: int) -> int:
    """Return the median time of a step. Horovod needs a unique `name` for the tensors of each model."""
    optimizer = torch.optim.SGD(model.parameters(), 1e-6, foreach=True)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(prefix=name), compression)
    seconds = []
    for _ in range(warm_up + steps):
        start = time.monotonic()
        model(torch.zeros(())).backward()
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.monotonic() - start)
    return round(1000 * statistics.median(seconds[warm_up:]))


def time_models(models: dict[str, Layers], computation: float, warm_up: int, steps: int) -> dict[str, dict[str, int]]:
    """Return the milliseconds of a step for each model, with gradients in f32 and in fp16."""
    return {
        model: {
            dtype: milliseconds(Accelerated(layers, computation), f"{model} {dtype}", compression, warm_up, steps)
            for dtype, compression in (("f32", hvd.Compression.none), ("fp16", hvd.Compression.fp16))
        }
        for model, layers in models.items()
    }


if __name__ == "__main__":
    torch.set_num_threads(1)
    hvd.init()
    result = time_models(**json.loads(sys.argv[1]))
    if hvd.rank() == 0:
        print(json.dumps(result))
    hvd.shutdown()

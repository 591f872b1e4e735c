"""A pipeline of 2 ranks in each of 2 replicas, for the scripts of random_scripts/. The ranks 0 and 1 are a replica."""

import torch
import torch.distributed as dist
from random_scripts import prelude
from random_scripts.script import Script
from torch import nn
from torch.distributed import fsdp, pipelining

WIDTH = 48
ONE_STAGE_PER_RANK = ("Schedule1F1B", "ScheduleGPipe")


class Pipeline(nn.ModuleList):
    """The stages of this rank. The pipeline's first and last layers have equal weights, and the stages differ in size."""

    def __init__(self, schedule: str, wrapper: str) -> None:
        super().__init__()
        device, self.rank = prelude.device, dist.get_rank() % 2
        mesh = dist.init_device_mesh(device, (2, 1, 2), mesh_dim_names=("replicate", "shard", "stage"))
        self.group, count = mesh.get_group("stage"), 2 if schedule in ONE_STAGE_PER_RANK else 4
        own = torch.device(device, torch.cuda.current_device()) if device == "cuda" else torch.device(device)
        stages = []
        for index in range(self.rank, count, 2):
            torch.default_generator.manual_seed(0)
            widths = (WIDTH, WIDTH, *[WIDTH + 16 * index] * (1 + index), WIDTH, WIDTH)
            layers = [nn.Linear(a, b, bias=False) for a, b in zip(widths, widths[1:], strict=False)]  # noqa: RUF007
            layers[-1].weight.data.copy_(layers[0].weight)
            self.append(net := nn.Sequential(*(each for layer in layers for each in (layer, nn.Tanh()))).to(own))
            if wrapper == "ddp":
                net = nn.parallel.DistributedDataParallel(net, process_group=mesh.get_group("replicate"))
                # With DDP, torch can't infer the shapes of a stage's input and output.
                shapes = [torch.zeros(2, WIDTH, device=own, requires_grad=each) for each in (index > 0, True)]
            else:
                shapes = []
                for module in (net[2], net):
                    fsdp.fully_shard(module, mesh=mesh["replicate", "shard"])
            stages.append(pipelining.PipelineStage(net, index, count, own, *shapes, group=self.group))
        self.schedule = getattr(pipelining, schedule)(stages if count > 2 else stages[0], 2, nn.functional.mse_loss)

    def backward(self) -> None:
        x = prelude.batch().repeat(1, WIDTH // 8)
        if self.rank == 0:
            self.schedule.step(x)
        else:
            self.schedule.step(target=x.sin())

    def add_tied_gradients(self) -> None:
        """Treat the first and the last layer as one weight, as scripts do with an embedding and an output layer."""
        layer = self[0][0] if self.rank == 0 else self[0][-2]
        dist.all_reduce(layer.weight.grad.to_local(), group=self.group)


def pipeline_script(
    schedule: str = "Schedule1F1B", wrapper: str = "fsdp", steps: int = 3, is_tied: bool = False
) -> Script:
    start = ("from pipelines import Pipeline", f"model = Pipeline({schedule!r}, {wrapper!r})", "optimizer = sgd(model)")
    step = ("model.backward()", *["model.add_tied_gradients()"] * is_tied, "step(model, optimizer)")
    return Script("hsdp", (2, 2), start + steps * step, uses_two_hosts=True)

"""The task `quadratic`: each worker has its own quadratic loss, so the result of a training is known exactly."""

import torch
from torch import Tensor, nn

from relaxc.tools.simulate.task import SimulationTask

SIZE = 64
LEARNING_RATE = 0.5


class Quadratic(nn.Module):
    """Has the weights x, which start at 0. Its loss is 1/2 sum_i c_i (x_i - b_i)^2, for curvatures c and minima b."""

    def __init__(self) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.zeros(SIZE))

    def forward(self, curvatures: Tensor, minima: Tensor) -> Tensor:
        return (curvatures * (self.x - minima) ** 2).sum() / 2


def quadratic(workers: int) -> SimulationTask:
    """Return a task in which each worker has its own curvatures and minima.

    The curvatures must differ. With equal ones, the average of the weights would follow DDP's weights whatever the
    workers exchange. The evaluation loss is the workers' mean loss minus its minimum. With exact averaging, each
    iteration multiplies the distance of x_i from its optimum by 1 - LEARNING_RATE * (the mean of c_i).
    """
    curvatures = torch.linspace(0.1, 1, SIZE) * torch.empty(workers, SIZE).uniform_(0.2, 1.8)
    minima = torch.randn(workers, SIZE)
    optimum = (curvatures * minima).sum(0) / curvatures.sum(0)
    return SimulationTask(
        model=Quadratic(),
        batches=lambda rank: [(curvatures[rank], minima[rank])],
        loss=lambda model, batch: model(*batch),
        evaluate=lambda model: model(curvatures.mean(0), optimum),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=LEARNING_RATE),
    )

"""relaxc is a compiler for relaxed communication in PyTorch data-parallel training.

A *spec* describes how the workers communicate: with compression, delays, local steps or gossip. relaxc compiles a spec
into a *plan*, which replaces DDP's all-reduce.

To train with a plan, wrap the model in `DistributedDataParallel(model, spec="FOLDER")`. For a model without DDP,
`compile` a spec or `load` a plan, and call `plan.attach(model, optimizer)`. A script that calls `all_reduce` itself
uses an `Exchange`.
"""

from typing import TYPE_CHECKING, Any
lazy from importlib import import_module

from relaxc.version import __version__

if TYPE_CHECKING:
    from relaxc.api import compile, load
    from relaxc.attach.attached_plan import AttachedPlan
    from relaxc.attach.plan import Plan
    from relaxc.elastic.membership import Membership, membership
    from relaxc.elastic.sampler import ElasticBatchSampler
    from relaxc.integrations.ddp.wrapper import DistributedDataParallel
    from relaxc.integrations.explicit.exchange import Exchange, comm_hook
    from relaxc.integrations.trainer.callback import ElasticCallback
    from relaxc.integrations.trainer.checkpoints import last_checkpoint
    from relaxc.tools.simulate.task import SimulationTask

__all__ = [
    "AttachedPlan",
    "DistributedDataParallel",
    "ElasticBatchSampler",
    "ElasticCallback",
    "Exchange",
    "Membership",
    "Plan",
    "SimulationTask",
    "__version__",
    "comm_hook",
    "compile",
    "last_checkpoint",
    "load",
    "membership",
]

_MODULES = {
    "compile": "api",
    "load": "api",
    "DistributedDataParallel": "integrations.ddp.wrapper",
    "Exchange": "integrations.explicit.exchange",
    "comm_hook": "integrations.explicit.exchange",
    "ElasticBatchSampler": "elastic.sampler",
    "ElasticCallback": "integrations.trainer.callback",
    "last_checkpoint": "integrations.trainer.checkpoints",
    "Membership": "elastic.membership",
    "Plan": "attach.plan",
    "AttachedPlan": "attach.attached_plan",
    "membership": "elastic.membership",
    "SimulationTask": "tools.simulate.task",
}


def __getattr__(name: str) -> Any:
    """Import a public name when it is first used, since most of them import torch and the command line does not."""
    if name in _MODULES:
        if _MODULES[name] != "api":
            # Under `relaxc run`, the import of torch imports modules of relaxc, which must not be half imported then.
            import_module("torch")
        return getattr(import_module(f"relaxc.{_MODULES[name]}"), name)
    raise AttributeError(f"module 'relaxc' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__

"""Each public method and argument of DDP and FSDP2, and what relaxc does with it.

tests/integrations/torch_interface/test_table.py fails if the installed torch has a name without a row, and runs the
lines of each row. They use the names of prelude.py. `UNIT` stands for the model or one of its sharded layers.
"""

import dataclasses
import inspect
from functools import cache
from typing import Any, NamedTuple

from torch.distributed.fsdp import _fully_shard as fsdp2
from torch.nn.parallel import DistributedDataParallel

PLAN, TORCH = "a plan serves it", "the run stays with torch"
ARGUMENT, SETUP, CALL, PASSES = "argument", "setup", "call", "passes"
"""The places of a row's lines: in the call of DDP or `fully_shard`, before the first pass, between any two lines, or
in place of the backward passes of a step."""


class Row(NamedTuple):
    place: str
    source: str
    """The lines that use the name. If `place` is empty, the reason why the row has none."""
    automatic: str = PLAN
    named: str = PLAN
    """PLAN, or the code of the error with which a named spec refuses the name."""


ALWAYS = Row("", "Each script uses it.")
INTERNAL = Row("", "torch calls it for another row.")
ONLY_READS = Row("", "It only returns a value.")
ON_GPUS = Row("", "It only moves data or memory on a GPU, before the gradients are reduced.")

DDP = {
    "DDP(module)": ALWAYS,
    "DDP(device_ids)": ON_GPUS,
    "DDP(output_device)": ON_GPUS,
    "DDP(dim)": Row(ARGUMENT, "dim=1"),
    "DDP(broadcast_buffers)": Row(ARGUMENT, "broadcast_buffers=False"),
    "DDP(forward_sync_buffers)": Row(ARGUMENT, "forward_sync_buffers=False"),
    "DDP(init_sync)": Row(ARGUMENT, "init_sync=False"),
    "DDP(process_group)": Row(ARGUMENT, "process_group=dist.new_group()"),
    "DDP(device_mesh)": Row(ARGUMENT, "device_mesh=mesh_of(dist.get_world_size())"),
    "DDP(bucket_cap_mb)": Row(ARGUMENT, "bucket_cap_mb=1e-4"),
    "DDP(bucket_cap_mb_list)": Row(ARGUMENT, "bucket_cap_mb_list=[1, 2]"),
    "DDP(find_unused_parameters)": Row(ARGUMENT, "find_unused_parameters=True"),
    "DDP(check_reduction)": Row(ARGUMENT, "check_reduction=True"),
    "DDP(gradient_as_bucket_view)": Row(ARGUMENT, "gradient_as_bucket_view=True"),
    "DDP(static_graph)": Row(ARGUMENT, "static_graph=True"),
    "DDP(batched_grad_copy)": Row(ARGUMENT, "batched_grad_copy=True"),
    "DDP(lazy_bucket_allocation)": Row(ARGUMENT, "lazy_bucket_allocation=True"),
    "DDP(skip_all_reduce_unused_params)": Row(ARGUMENT, "skip_all_reduce_unused_params=True", TORCH, "RX0457"),
    "DDP(delay_all_reduce_named_params)": Row(ARGUMENT, "**delaying(net)", TORCH, "RX0457"),
    "DDP(param_to_hook_all_reduce)": Row("", "It needs delay_all_reduce_named_params.", TORCH, "RX0457"),
    "DDP(mixed_precision)": Row("", "It needs the streams of a GPU.", TORCH, "RX0457"),
    "DDP.forward": ALWAYS,
    "DDP.train": Row(CALL, "model.eval().train()"),
    "DDP.no_sync": Row(PASSES, "with model.no_sync(): backward(model)\nbackward(model)"),
    "DDP.join": Row(PASSES, "with model.join(): [backward(model) for _ in range(1 + dist.get_rank() % 2)]"),
    "DDP.join(divide_by_initial_world_size)": Row(
        # Without the second join(), a later join(enable=False) makes torch go on with the last divisor.
        PASSES,
        "with model.join(False): [backward(model) for _ in range(1 + dist.get_rank() % 2)]\n"
        "with model.join(): backward(model)",
    ),
    "DDP.join(enable)": Row(PASSES, "with model.join(enable=False): backward(model)"),
    "DDP.join(throw_on_early_termination)": Row(
        PASSES, "with model.join(throw_on_early_termination=True): backward(model)"
    ),
    "DDP.train(mode)": Row(CALL, "model.train(False).train(True)"),
    "DDP.register_comm_hook": Row(CALL, "model.register_comm_hook(None, clamping_hook)", TORCH, "RX0457"),
    "DDP.broadcast_buffers": Row(CALL, "model.broadcast_buffers = False"),
    "DDP.require_manual_backward_finalization": Row(
        PASSES,
        "model.require_manual_backward_finalization = True; backward(model); model.finalize_backward()\n"
        "model.require_manual_backward_finalization = False",
    ),
    "DDP.finalize_backward": Row("", "The row of require_manual_backward_finalization calls it."),
    "DDP.should_finalize_after_backward": ONLY_READS,
    "DDP.will_sync_module_buffers": ONLY_READS,
    **dict.fromkeys(("DDP.scatter", "DDP.gather", "DDP.to_kwargs"), ON_GPUS),
    **dict.fromkeys(("DDP.join_hook", "DDP.join_device", "DDP.join_process_group"), INTERNAL),
}

MANUAL_FINALIZATION = "model.set_manual_backward_finalization(True)\n{}\nmodel.set_manual_backward_finalization(False)"
OFF_THEN_ON = "UNIT.{0}(False)\nbackward(model)\nUNIT.{0}(True)\nbackward(model)"
FSDP = {
    "fully_shard": ALWAYS,
    "fully_shard(module)": ALWAYS,
    "fully_shard(mesh)": ALWAYS,
    "fully_shard(reshard_after_forward)": Row(ARGUMENT, "reshard_after_forward=False"),
    "fully_shard(shard_placement_fn)": Row(ARGUMENT, "shard_placement_fn=by_columns"),
    "fully_shard(ignored_params)": Row(ARGUMENT, "ignored_params={net.norm.bias}", TORCH, "RX0403"),
    "fully_shard(dp_mesh_dims)": Row("", "It needs DTensors as inputs, which test_run_sharded.py has."),
    "DataParallelMeshDims(shard)": Row("", "It belongs to dp_mesh_dims."),
    "DataParallelMeshDims(replicate)": Row("", "It belongs to dp_mesh_dims."),
    **dict.fromkeys(("DataParallelMeshDims.shard_names", "DataParallelMeshDims.replicate_names"), ONLY_READS),
    "fully_shard(mp_policy)": Row(ARGUMENT, "mp_policy=fsdp.MixedPrecisionPolicy()"),
    "MixedPrecisionPolicy(param_dtype)": Row(ARGUMENT, "mp_policy=policy(param_dtype=torch.float64)"),
    "MixedPrecisionPolicy(reduce_dtype)": Row(ARGUMENT, "mp_policy=policy(reduce_dtype=torch.float64)"),
    "MixedPrecisionPolicy(output_dtype)": Row(ARGUMENT, "mp_policy=policy(output_dtype=torch.float32)"),
    "MixedPrecisionPolicy(cast_forward_inputs)": Row(ARGUMENT, "mp_policy=policy(cast_forward_inputs=False)"),
    "MixedPrecisionPolicy(param_dtype_override_fn)": Row(
        ARGUMENT, "mp_policy=policy(param_dtype=torch.float64, param_dtype_override_fn=lambda _: None)"
    ),
    "fully_shard(offload_policy)": Row(ARGUMENT, "offload_policy=fsdp.OffloadPolicy()"),
    "CPUOffloadPolicy(pin_memory)": Row(ARGUMENT, "offload_policy=fsdp.CPUOffloadPolicy(pin_memory=False)"),
    "register_fsdp_forward_method": Row("", "The row of its argument method_name calls it."),
    "register_fsdp_forward_method(module)": Row("", "The row of method_name passes it."),
    "register_fsdp_forward_method(method_name)": Row(PASSES, "backward(with_method(model))"),
    "share_comm_ctx": Row("", "The row of its argument calls it."),
    "share_comm_ctx(modules)": Row(SETUP, "fsdp.share_comm_ctx([model, sharded(Net(), mesh)])"),
    "FSDPModule.reshard": Row(CALL, "UNIT.reshard()"),
    "FSDPModule.unshard": Row(PASSES, "evaluate(model)\nUNIT.unshard(); backward(model)"),
    "FSDPModule.unshard(async_op)": Row("", "The row of UnshardHandle.wait passes it."),
    "UnshardHandle.wait": Row(PASSES, "evaluate(model)\nUNIT.unshard(async_op=True).wait(); backward(model)"),
    "FSDPModule.reset_iter_state": Row(PASSES, "model(batch()); model.reset_iter_state()\nbackward(model)"),
    "FSDPModule.set_requires_gradient_sync": Row(PASSES, OFF_THEN_ON.format("set_requires_gradient_sync")),
    "FSDPModule.set_requires_all_reduce": Row(PASSES, OFF_THEN_ON.format("set_requires_all_reduce")),
    "FSDPModule.set_is_last_backward": Row(PASSES, OFF_THEN_ON.format("set_is_last_backward")),
    "FSDPModule.set_reshard_after_backward": Row(PASSES, OFF_THEN_ON.format("set_reshard_after_backward")),
    "FSDPModule.set_manual_backward_finalization": Row(
        PASSES, MANUAL_FINALIZATION.format("backward(model)\nbackward(model); model.finalize_backward()")
    ),
    "FSDPModule.finalize_backward": Row(
        PASSES,
        MANUAL_FINALIZATION.format(
            "model.set_requires_gradient_sync(False)\nbackward(model)\nmodel.set_requires_gradient_sync(True)\n"
            "model.finalize_backward()"
        ),
    ),
    "FSDPModule.finalize_backward(async_op)": Row("", "The row of GradientReductionHandle.wait passes it."),
    "GradientReductionHandle.wait": Row(
        PASSES, MANUAL_FINALIZATION.format("backward(model); model.finalize_backward(async_op=True).wait()")
    ),
    "FSDPModule.set_all_reduce_hook": Row(CALL, "UNIT.set_all_reduce_hook(clamp)", TORCH, "RX0499"),
    "FSDPModule.set_all_reduce_hook(stream)": Row("", "HSDP refuses it.", TORCH, "RX0499"),
    "FSDPModule.set_custom_all_reduce": Row(CALL, "UNIT.set_custom_all_reduce(clamping_all_reduce)", TORCH, "RX0499"),
    "FSDPModule.set_custom_all_gather": Row(CALL, "UNIT.set_custom_all_gather(collectives.DefaultAllGather())"),
    "FSDPModule.set_custom_reduce_scatter": Row(
        CALL, "UNIT.set_custom_reduce_scatter(collectives.DefaultReduceScatter())"
    ),
    "FSDPModule.set_reduce_scatter_input_fn": Row(CALL, "UNIT.set_reduce_scatter_input_fn(None)"),
    # Gloo can't multiply within a reduction, so a divide factor needs sums.
    "FSDPModule.set_force_sum_reduction_for_comms": Row(CALL, "UNIT.set_force_sum_reduction_for_comms(True)"),
    "FSDPModule.set_gradient_divide_factor": Row(
        CALL, "UNIT.set_force_sum_reduction_for_comms(True); UNIT.set_gradient_divide_factor(3.0)"
    ),
    "FSDPModule.set_reduce_scatter_divide_factor": Row("", "It is an older name of set_gradient_divide_factor."),
    "FSDPModule.set_reshard_after_forward": Row(CALL, "UNIT.set_reshard_after_forward(True)"),
    "FSDPModule.set_modules_to_forward_prefetch": Row(CALL, "model.embed.set_modules_to_forward_prefetch([model.head])"),
    "FSDPModule.set_modules_to_backward_prefetch": Row(CALL, "model.head.set_modules_to_backward_prefetch([model.embed])"),
    "FSDPModule.set_reduce_scatter_unused_params": Row(CALL, "UNIT.set_reduce_scatter_unused_params(True)"),
    "FSDPModule.set_reduce_scatter_max_input_buffers": Row(SETUP, "model.set_reduce_scatter_max_input_buffers(2)"),
    "FSDPModule.set_separate_reduce_scatter_group": Row(SETUP, "model.set_separate_reduce_scatter_group()"),
    "FSDPModule.set_keep_unsharded_storage": Row(SETUP, "model.set_keep_unsharded_storage(True)"),
    "FSDPModule.set_unshard_in_current_stream": Row(CALL, "UNIT.set_unshard_in_current_stream(True)"),
    "FSDPModule.set_unshard_in_backward": Row(CALL, "UNIT.set_unshard_in_backward(True)"),
    "FSDPModule.set_separate_reduce_scatter_group(enable)": Row(CALL, "model.set_separate_reduce_scatter_group(False)"),
    "FSDPModule.*(recurse)": Row(
        PASSES,
        "model.set_requires_all_reduce(False, recurse=False)\nbackward(model)\nmodel.set_requires_all_reduce(True)\n"
        "backward(model)",
    ),
    "FSDPModule.set_post_optim_event": ON_GPUS,
    "FSDPModule.set_symm_mem_for_comm": ON_GPUS,
    "FSDPModule.set_symm_mem_for_comm(backend)": ON_GPUS,
    "FSDPModule.set_allocate_memory_from_process_group_for_comm": ON_GPUS,
    "FSDPModule.get_all_gather_copy_in_stream": ONLY_READS,
}  # fmt: skip

TABLE = DDP | FSDP


@cache
def installed_names() -> set[str]:
    """Return the names of the installed torch. The row of a method also covers the method's required arguments."""
    names = _names_of("DDP", DistributedDataParallel)
    for name in fsdp2.__all__:
        names |= _names_of(name, getattr(fsdp2, name))
    return names


def _names_of(name: str, value: Any) -> set[str]:
    """Return the names of a function and its arguments, or of a class's arguments and public members."""
    if not inspect.isclass(value):
        return {name, *_arguments_of(name, value)}
    is_policy = dataclasses.is_dataclass(value)
    names = _arguments_of(name, value) if is_policy or value is DistributedDataParallel else set()
    fields = {field.name for field in dataclasses.fields(value)} if is_policy else set()
    for member, method in vars(value).items():
        if not member.startswith("_") and member not in fields:
            names |= {f"{name}.{member}", *_optional_arguments_of(name, member, method)}
    return names


def _arguments_of(name: str, function: Any) -> set[str]:
    return {f"{name}({argument})" for argument in inspect.signature(function).parameters}


def _optional_arguments_of(owner: str, name: str, method: Any) -> set[str]:
    """Many methods have the argument `recurse`, and one row covers them all."""
    parameters = inspect.signature(method).parameters.values() if callable(method) else ()
    optional = [each.name for each in parameters if each.default is not each.empty]
    return {f"{owner}.{'*' if argument == 'recurse' else name}({argument})" for argument in optional}

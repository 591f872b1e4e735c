"""Describes a script's own collectives and their remedies, for the warning, the run summary and `relaxc predict`."""

import re
from collections.abc import Mapping

OF_SUBCLASS = "a subclass of Trainer"
REMEDIES = {
    r"Trainer\.(_get_num_items_in_batch|get_batch_samples)|transformers/trainer\.py$": (
        "Give Trainer average_tokens_across_devices=False"
    ),
    r"Trainer\._maybe_log_save_evaluate": "Give Trainer more logging_steps",
    r"Trainer\._track_num_input_tokens": "Turn off Trainer's include_num_input_tokens_seen",
    OF_SUBCLASS: "Use relaxc.ElasticCallback, with which a subclass of Trainer gathers only within each host",
    "broadcast at accelerate/data_loader": "Give Trainer or accelerate dispatch_batches=False",
    "lightning.*/training_epoch_loop": (
        "Lightning makes such a call to look for SIGTERM. With Lightning 2.5 or 2.6, `relaxc run` overlaps it if the "
        "spec hides its exchanges"
    ),
    "lightning.*/logger_connector/": "Don't log with sync_dist=True in training_step",
    "lightning.*/callbacks/timer": 'Replace max_time by max_steps, or by the callback Timer(interval="epoch")',
    "broadcast at .*lightning.*/model_checkpoint": "Give ModelCheckpoint every_n_train_steps, not train_time_interval",
    "torch/nn/modules/_functions": "Don't use SyncBatchNorm",
    "": "Make fewer such calls, or make them less often",
}
"""Remedies by a pattern of the call's name, so that the advice names the caller's own option. The first match wins."""


def describe_calls(calls: Mapping[str, float], unit: str = "step", cost: str = "") -> str:
    """Return the number of calls in a `unit`, what they `cost` together, their callers and their remedies.

    `calls` maps names such as "all_reduce at train.py:41" to counts. Calls with one file and remedy are merged.
    """
    by_caller: dict[tuple[str, str], list[str]] = {}
    for name in calls:
        remedy = next(remedy for pattern, remedy in REMEDIES.items() if re.search(pattern, name))
        by_caller.setdefault((name.partition(" at ")[2].partition(":")[0], remedy), []).append(name)
    callers = (first + f" ({1 + len(more)} places in this file)" * bool(more) for first, *more in by_caller.values())
    remedies = dict.fromkeys(remedy for _, remedy in by_caller)
    total = round(sum(calls.values()), 2)
    return (
        f"{total:g} collective call{'s' * (total != 1)} per {unit}{cost}: {'; '.join(callers)}. {'. '.join(remedies)}"
    )

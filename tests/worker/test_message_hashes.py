"""At attach, the workers compare their models and messages by hashes."""

from unittest.mock import patch

import loops
import msgspec
import pytest
import torch
from pool import Pool

from relaxc.comm.process_groups import ProcessGroups
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.predict.ranking import manifest_of
from relaxc.worker.setup.message_hashes import MODULUS, hash_messages, unequal_pairs


@pytest.mark.parametrize("spec", ["two_bits", "late_updates", "choco"])
@pytest.mark.parametrize("odd_rank", [None, 3])
def test_the_balances_cancel_only_if_all_messages_match(spec: str, odd_rank: int | None) -> None:
    models = [[Parameter(0, "weight", (400 + 100 * (rank == odd_rank), 100), "f32")] for rank in range(5)]
    hashes = [hash_messages(schedule_plan(manifest_of(spec), model, 5, rank)) for rank, model in enumerate(models)]
    pairs = list(unequal_pairs(hashes))
    assert all(odd_rank in pair for pair in pairs)
    assert bool(pairs) == bool(sum(each.balance for each in hashes) % MODULUS) == (odd_rank is not None)


def largest_answer(_rank: int, _workers: int, layers: int) -> int:
    """Return the bytes of the largest value that this worker contributes to a gather of `attach`."""
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(layers)))
    with patch.object(ProcessGroups, "gather", autospec=True, side_effect=ProcessGroups.gather) as gather:
        loops.attach("four_bits", model).detach()
    return max(len(msgspec.msgpack.encode(call.args[1])) for call in gather.call_args_list)


def test_what_attach_gathers_does_not_grow_with_the_model(pool: Pool) -> None:
    assert max(pool.run(largest_answer, 2, 200)) < 1000

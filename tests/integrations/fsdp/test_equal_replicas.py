"""When the replicas of --shards are compared. test_run_sharded.py tests what a comparison does."""

from relaxc.integrations.hsdp.equal_replicas import is_compared


def test_replicas_are_compared_often_at_first_and_then_at_a_fixed_interval() -> None:
    assert list(filter(is_compared, range(1, 600))) == [1, 2, 4, 8, 16, 32, 64, 128, 256, 384, 512]

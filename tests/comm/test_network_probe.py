"""The schedule and the estimator of `relaxc doctor --network`, with simulated times."""

from dataclasses import dataclass

import pytest

from relaxc.comm.network_probe import measure_link, peers_of


@dataclass
class SlowStart:
    """A connection whose window doubles in each round trip that fills it."""

    bytes_per_second: float
    round_trip: float
    window: float = 14_480
    clock: float = 0.0

    def request(self, size: int) -> None:
        assert size == 0

    def fetch(self, size: float) -> float:
        seconds = self.round_trip
        while self.window < min(size, self.bytes_per_second * self.round_trip):
            size, seconds, self.window = size - self.window, seconds + self.round_trip, 2 * self.window
        seconds += size / self.bytes_per_second
        self.clock += seconds
        return seconds


@pytest.mark.parametrize(
    ("bits", "latency"), [(2e6, 1e-3), (2e6, 0.1), (200e6, 0.025), (1e9, 0.1), (10e9, 0.025), (100e9, 20e-6)]
)
def test_a_link_is_measured_in_bounded_time_despite_slow_start(bits: float, latency: float) -> None:
    connections = [SlowStart(share * bits / 8, 2 * latency) for share in [0.05, 0.2] * 4]  # TCP shares unevenly.
    bytes_per_second, measured_latency = measure_link(connections)
    assert 0.75 * bits < 8 * bytes_per_second <= bits
    assert measured_latency == pytest.approx(latency, rel=0.05)
    assert max(each.clock for each in connections) < (3 if latency < 0.01 else 12)


@pytest.mark.parametrize("hosts", range(2, 34))
def test_the_pairs_end_in_few_rounds_for_any_number_of_hosts(hosts: int) -> None:
    left = [peers_of(host, hosts) for host in range(hosts)]
    assert all(len(set(peers)) == len(peers) >= min(hosts - 1, 3 - hosts % 2) for peers in left)
    for _ in range(4):
        left = [peers[1:] if peers and left[peers[0]][0] == host else peers for host, peers in enumerate(left)]
    assert not any(left)

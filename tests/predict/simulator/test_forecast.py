"""Predicted iterations against closed forms."""

from dataclasses import replace

import msgspec
import pytest
from cases import one_in
from sample_plans import FREE, manifest_of, network_with, profile_of

from relaxc.base.resources import folder
from relaxc.model.profile import Profile, with_shards
from relaxc.plan.manifest import Manifest
from relaxc.predict.network import LinearCost, Network
from relaxc.predict.simulator import hardware
from relaxc.predict.simulator.forecast import Forecast
from relaxc.predict.simulator.hardware import Compute, Processor, SimulatedEvent, Simulator
from relaxc.predict.simulator.matrix_costs import OperationCost
from relaxc.predict.simulator.timeline import Timeline, busy

MILLION = 1_000_000
EACH = 1e-7
"""Seconds per byte: 10 MB/s."""


def predict(
    manifest: Manifest, profile: Profile, network: Network, workers: int, processor: Processor = FREE, cores: int = 2
) -> Timeline:
    return Forecast(manifest, profile, workers, network.per_host).over(network, replace(processor, cores=cores))


def near(seconds: float) -> object:
    """The tolerance covers the short exchange that tells which parameters had a gradient."""
    return pytest.approx(seconds, abs=1e-4)


def simulate(cores: int, *threads: list[Compute | SimulatedEvent]) -> Simulator:
    simulator = Simulator(cores)
    for needs in threads:
        simulator.start(need for need in needs)
    simulator.run()
    return simulator


def test_threads_share_cores_evenly() -> None:
    long, short = Compute(3.0, "compute", "long"), Compute(1.0, "encode", "short")
    ends = {span.label: span.end for span in simulate(1, [long], [short]).spans}
    assert ends == {"short": pytest.approx(2.0), "long": pytest.approx(4.0)}
    ends = {span.label: span.end for span in simulate(2, [long], [short]).spans}
    assert ends == {"short": pytest.approx(1.0), "long": pytest.approx(3.0)}


def test_a_waiting_thread_uses_no_core() -> None:
    simulator = Simulator(1)
    event = simulator.at(5.0)
    simulator.start(need for need in [event, Compute(1.0, "compute", "late")])
    simulator.start(need for need in [Compute(2.0, "encode", "early")])
    simulator.run()
    assert {s.label: (s.start, s.end) for s in simulator.spans} == {"early": (0.0, 2.0), "late": (5.0, 6.0)}


@pytest.mark.parametrize("workers", [2, 4, 5])
def test_an_all_reduce_takes_the_time_of_a_ring(workers: int) -> None:
    profile = profile_of([MILLION], ready=[2.0])
    found = predict(manifest_of("relax gradients"), profile, network_with(EACH), workers)
    wire = 2 * (workers - 1) / workers * 4 * MILLION * EACH
    assert found.iteration == near(3.0 + wire)
    assert found.exposed == near(wire)
    assert found.alone == 3.0


def test_the_shards_of_a_replica_share_its_link() -> None:
    """They send as much as a worker without shards, and their steps take as long together."""
    profile = profile_of([MILLION, MILLION // 2], step=0.4, ready=[2.0, 1.0])
    alone = predict(manifest_of("relax gradients"), profile, network_with(EACH), 2)
    sharded = predict(manifest_of("relax gradients"), with_shards(profile, 4), network_with(EACH), 2)
    assert sharded.iteration == near(alone.iteration - 0.3)
    assert sharded.exposed == near(alone.exposed)


def test_a_bucket_is_sent_when_it_is_ready() -> None:
    """The second bucket's gradient comes 1.5 s after the first one's, whose exchange takes 0.8 s at 2 workers."""
    manifest = replace_buckets(manifest_of("relax gradients"), 4 * MILLION)
    profile = profile_of([MILLION, 2 * MILLION], ready=[2.0, 0.5])
    found = predict(manifest, profile, network_with(EACH), 2)
    assert found.iteration == near(3.0 + 0.4)
    assert found.bound == "link"


def test_a_step_waits_only_for_the_buckets_without_a_delay() -> None:
    """The first parameter needs 0.8 s on the link, and has a delay. The second parameter needs 0.2 s."""
    spec = f"relax gradients for numel > {MILLION} {{ compress = bf16, delay = 1, compensate = none }}\n"
    manifest = replace_buckets(manifest_of(spec + "relax gradients { compress = bf16 }"), MILLION)
    found = predict(manifest, profile_of([4 * MILLION, MILLION], ready=[2.0, 0.5]), network_with(EACH), 2)
    assert found.iteration == near(3.0)


def replace_buckets(manifest, size):
    return msgspec.structs.replace(manifest, first_bucket_bytes=size, bucket_bytes=size, compressed_bucket_bytes=size)


def test_parameters_without_a_gradient_are_sent_after_backward() -> None:
    manifest = replace_buckets(manifest_of("relax gradients"), 4 * MILLION)
    profile = profile_of([MILLION, 2 * MILLION])
    profile = replace(profile, parameters=tuple(replace(p, ready=None) for p in profile.parameters))
    assert predict(manifest, profile, network_with(EACH), 2).iteration == near(3.0 + 1.2)


@pytest.mark.parametrize(("each", "longer"), [(1e-7, 3.0), (2e-6, 8.0)])
def test_a_delay_hides_the_shorter_of_exchange_and_computation(each: float, longer: float) -> None:
    found = predict(
        manifest_of("relax gradients { delay = 1, compensate = none }"),
        profile_of([MILLION], ready=[2.0]),
        network_with(each),
        2,
    )
    assert found.iteration == near(longer)


def test_a_compensated_delay_hides_the_exchange_too() -> None:
    manifest, profile = manifest_of("relax gradients { delay = 1 }"), profile_of([MILLION], ready=[2.0])
    assert predict(manifest, profile, network_with(1e-7), 2).iteration == pytest.approx(3.0, rel=0.01)


def test_an_encoded_exchange_takes_the_time_of_its_bytes() -> None:
    """An element has 8 bits, and a block of 512 elements two more numbers. Messages go to the owner and back."""
    found = predict(manifest_of("bytegrad"), profile_of([MILLION], ready=[2.0]), network_with(EACH), 2)
    half = MILLION // 2
    payload = 2 * (half + 8 * -(-half // 512))
    assert busy(found.spans, "link") == near(payload * EACH)
    assert found.iteration == pytest.approx(3.0 + payload * EACH, rel=0.01)


def test_the_simulator_sends_the_bytes_of_the_schedule() -> None:
    forecast = Forecast(manifest_of("four_bits"), profile_of([MILLION, 100], ready=[2.0, 2.0]), 4)
    found = forecast.over(network_with(EACH), FREE)
    messages = sum(int(s.label.split()[0]) for s in found.spans if s.label.endswith("sent"))
    assert messages == sum(piece.sent for piece in forecast.schedule.pieces)


@pytest.mark.parametrize(("each", "longer"), [(1e-7, 3.0), (1e-6, 8.0)])
def test_a_mix_overlaps_with_forward_and_backward(each: float, longer: float) -> None:
    """On a ring of 4 workers the weights are sent to two neighbours."""
    found = predict(manifest_of("dpsgd"), profile_of([MILLION]), network_with(each), 4)
    assert found.iteration == pytest.approx(longer, rel=1e-3)


@pytest.mark.parametrize("round_trip", [0.01, 1.0])
def test_an_all_reduce_is_divided_into_bytes_and_latency(round_trip: float) -> None:
    """With the longer round trip, the ring can't use the whole bandwidth. That time is latency, too."""
    network = network_with(EACH, round_trip / 2)
    found = predict(manifest_of("allreduce"), profile_of([MILLION], ready=[2.0]), network, 2)
    assert busy(found.spans, "link") == pytest.approx(4 * MILLION * EACH, rel=1e-3)
    assert busy(found.spans, "link") + busy(found.spans, "latency") == pytest.approx(found.exposed, rel=1e-3)


def test_the_wait_for_a_slower_incoming_link_is_in_the_timeline() -> None:
    """In some rounds rank 0 sends within its host, and receives from another host."""
    network = replace(network_with(1e-6, 0.1), per_host=2, inner=LinearCost(0.0, 0.0))
    found = predict(manifest_of("sgp"), profile_of([MILLION]), network, 8)
    assert busy([replace(span, lane="any") for span in found.spans], "any") == near(found.length)


def test_times_are_means_over_a_period() -> None:
    found = predict(manifest_of("local_sgd"), profile_of([MILLION]), network_with(EACH), 2)
    assert found.iteration == near(3.0 + 0.4 / 8)
    assert busy(found.spans, "link") == near(0.4)


@pytest.mark.parametrize(
    ("body", "exchanges"),
    [
        ("step every 3 { every 5 { MEAN } }", 1 / 15),
        ("step every 4 { every staggered(4) { MEAN } }", 1 / 16),
        ("step every 2 { MEAN every 7 { weight = mean(2 * weight) } }", 1 / 2 + 1 / 14),
        ("step every 2 { MEAN } every 3 { weight = mean(2 * weight) }", 1 / 2 + 1 / 3),
        ("step every 4 { phase p for 100 { MEAN } phase q { every 2 { MEAN } } }", 1 / 8),
        ("step every 2 { phase p for 99 { MEAN } phase q { every 4 { MEAN } } phase p { weight += 1 } }", 1 / 8),
        ("step every 2 { phase p for 100 { MEAN } every 4 { weight = mean(2 * weight) } }", 1 / 8),
        ("step every where(t < 3, 1, 5) { MEAN }", 1 / 5),
        ("step let n = where(t < 1000, 20, 7) every n { MEAN }", 1 / 7),
        ("state n = 1 step every n { MEAN n = min(n + 1, 9) }", 1 / 9),
        ("state n = 2 step every n { MEAN n = 16 - n }", 1 / 8),
        ("step every where(t <= 10000, 1, 8) { MEAN }", 1 / 8),
        ("state n = 1 step phase p for 20000 { MEAN } phase q { every n { MEAN n = min(n + 1, 8) } }", 1 / 8),
    ],
)
def test_nested_and_changing_periods(body: str, exchanges: float) -> None:
    manifest = manifest_of(f"algorithm a {{ {body.replace('MEAN', 'weight = mean(weight)')} }} relax with a")
    assert predict(manifest, profile_of([MILLION]), network_with(EACH), 2).iteration == near(3.0 + 0.4 * exchanges)


def test_every_parameter_of_a_staggered_block_is_counted_once() -> None:
    manifest = manifest_of("algorithm s() { step every staggered(4) { weight = mean(weight) } } relax with s")
    found = predict(manifest, profile_of([MILLION] * 4), network_with(EACH), 2)
    assert found.iteration == near(3.0 + 0.4)
    assert busy(found.spans, "link") == near(0.4)


def test_an_asynchronous_exchange_is_never_exposed() -> None:
    found = predict(manifest_of("async_average"), profile_of([MILLION]), network_with(1e-5), 4)
    assert found.exposed == near(0.0)


def test_with_one_core_codecs_and_computation_take_turns() -> None:
    """Backward still runs while the worker encodes and decodes."""
    manifest, profile = manifest_of("relax gradients { compress = bf16 }"), profile_of([MILLION], ready=[1.0])
    costly = replace(FREE, kernel=LinearCost(0.0, 1e-8))
    two, one = (predict(manifest, profile, network_with(0.0), 2, costly, cores) for cores in (2, 1))
    assert two.iteration == near(3.0)
    assert one.iteration == near(3.0 + 3 * 6 * MILLION * 1e-8), "one message is encoded, and two are decoded"


def test_the_scales_take_time_when_the_gradient_is_read_and_when_its_mean_is_written() -> None:
    profile, costly = profile_of([MILLION], ready=[1.0]), replace(FREE, kernel=LinearCost(0.0, 1e-8))
    manifests = (manifest_of(f"relax gradients {{ compress = 8bit, equilibrate = {gap} }}") for gap in (2, "none"))
    scaled, plain = (predict(each, profile, network_with(0.0), 4, costly, 1).iteration for each in manifests)
    assert scaled - plain == near(2 * hardware.SCALING_BYTES * MILLION * 1e-8)


def test_messages_need_time_of_a_core() -> None:
    """The delayed exchange overlaps with computation, but copying its messages needs the only core."""
    manifest, profile = (
        manifest_of("relax gradients { delay = 1, compensate = none }"),
        profile_of([MILLION], ready=[2.0]),
    )
    network, costly = network_with(EACH), replace(FREE, message=LinearCost(0.0, 2.5e-8))
    assert predict(manifest, profile, network, 2, costly, cores=3).iteration == near(3.0)
    assert predict(manifest, profile, network, 2, costly, cores=1).iteration == near(3.0 + 2 * 0.1)


def test_each_message_has_a_latency() -> None:
    free, slow = (predict(manifest_of("bytegrad"), profile_of([1000], ready=[2.0]), network_with(0.0, fixed), 2)
                  for fixed in (0.0, 0.25))  # fmt: skip
    # the receiver's notice, then to the owner and back
    assert slow.iteration - free.iteration == near(0.75)


@pytest.mark.parametrize("exchanges", [1, 2, 3])
def test_the_exchanges_of_a_step_share_the_latency_and_the_bandwidth(exchanges: int) -> None:
    """Each exchange has a part of the same three parameters, whose bytes take 0.6 s."""
    statement = "relax with a for numel >= {}\n"
    statements = "".join(statement.format(MILLION + n) for n in range(exchanges - 1, -1, -1))
    manifest = manifest_of(
        "algorithm a { step  weight = mean(weight, compress = bf16, feedback = none) }\n" + statements
    )
    profile = profile_of([MILLION, MILLION + 1, MILLION + 2])
    # the receiver's notice, and then the message
    assert predict(manifest, profile, network_with(EACH, 0.25), 2).exposed == near(2 * 0.25 + 0.6)


def test_workers_of_a_host_share_its_link() -> None:
    mix = manifest_of("algorithm m() { weight = mix(weight, ring) step } relax with m")
    apart = predict(mix, profile_of([MILLION], 0.0, 0.0), network_with(EACH), 8)
    network = replace(network_with(EACH), per_host=4, inner=LinearCost(0.0, 0.0))
    together = predict(mix, profile_of([MILLION], 0.0, 0.0), network, 8)
    assert apart.iteration == near(0.8)
    assert together.iteration == near(0.4)  # the two hosts are the workers, and each has one neighbour


def test_the_mean_within_a_host_takes_time_on_a_slow_inner_link() -> None:
    manifest, profile = manifest_of("relax gradients { compress = bf16 }"), profile_of([MILLION], 0.0, 0.0)
    network = replace(network_with(0.0), per_host=2, inner=LinearCost(0.0, EACH))
    assert predict(manifest, profile, network, 4).iteration == near(0.4)


def test_only_the_mean_of_an_early_gradient_within_a_host_overlaps_with_the_backward_pass() -> None:
    manifest, profile = manifest_of("relax gradients { compress = bf16 }"), profile_of([MILLION] * 2, ready=[2.0, 1.0])
    network = replace(network_with(0.0), per_host=2, inner=LinearCost(0.0, EACH))
    assert predict(manifest, profile, network, 4).exposed == near(0.4)


def test_a_host_of_the_network_is_one_worker() -> None:
    """Two hosts with four workers each. The sum of a host is sent once, as if the host were one worker."""
    hosts = replace(network_with(EACH), per_host=4, inner=LinearCost(0.0, 0.0))
    manifest = manifest_of("relax gradients { compress = bf16, route = all }")
    # half of the encoded tensor goes to the other host and comes back
    iteration = predict(manifest, profile_of([MILLION], 0.0, 0.0), hosts, 8).iteration
    assert iteration == pytest.approx(0.2 * EACH * 1e7, rel=0.05)


def test_a_parameter_without_a_gradient_counts_at_the_end_of_backward() -> None:
    profile = profile_of([MILLION], ready=[2.0])
    absent = replace(profile, parameters=(replace(profile.parameters[0], ready=None),))
    assert predict(manifest_of("relax gradients"), absent, network_with(EACH), 2).iteration == near(3.4)


def test_a_single_worker_has_no_exposed_exchange() -> None:
    for name in ("allreduce", "bytegrad", "dpsgd", "choco"):
        assert predict(manifest_of(name), profile_of([1000]), network_with(EACH), 1).exposed == near(0.0)


LIBRARY = sorted(path.stem for path in folder("specs").glob("*.relax"))


@pytest.mark.parametrize("name", one_in(9, LIBRARY))
def test_every_shipped_spec_can_be_predicted(name: str) -> None:
    found = predict(manifest_of(name), profile_of([5000, 300, 64]), network_with(1e-6, 1e-4), 4, cores=1)
    assert found.iteration >= 3.0 - 1e-6
    assert all(0 <= s.start <= s.end <= found.length + 1e-9 for s in found.spans)


def test_the_prediction_does_not_depend_on_memory_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = [16384, 256, 256, 256, 65536, 256, 2560, 10]
    ready = [0.00539, 0.00537, 0.00528, 0.00529, 0.00521, 0.00519, 0.0003, 0.00029]
    profile = profile_of(sizes, 0.0064, 0.0054, 0.0003, ready)
    small = replace_buckets(manifest_of("relax gradients { compress = quadratic }"), 1024)
    network = Network(LinearCost(0.0, 8e-7))
    found = predict(small, profile, network, 5, cores=1).iteration
    monkeypatch.setattr(hardware, "id", lambda of: 0, raising=False)
    assert predict(small, profile, network, 5, cores=1).iteration == found


def test_two_all_reduces_wait_for_their_round_trips_together() -> None:
    manifest, network = replace_buckets(manifest_of("relax gradients"), 4), network_with(0.0, 0.25)
    exposed = [predict(manifest, profile_of([10] * n, ready=[2.0] * n), network, 2).exposed for n in (1, 2, 3)]
    assert exposed == [near(1.0), near(1.0), near(2.0)]


def test_the_latencies_of_pipelined_pieces_overlap() -> None:
    manifest = manifest_of("relax gradients { compress = 8bit }")
    network = replace(network_with(0.0), link=LinearCost(1.0, 0.0))
    assert predict(manifest, profile_of([2 * MILLION], ready=[2.0]), network, 2).exposed < 3.1  # with 8 pieces


@pytest.mark.parametrize("statements", ["grad = sum(grad)  step", "grad = mix(grad, ring)  step"])
def test_the_exchange_of_a_program_overlaps_with_the_backward_pass(statements: str) -> None:
    """The large gradient is ready 1.5 s before the backward pass ends, and takes 0.4 s to send."""
    manifest = manifest_of(f"algorithm a() {{ {statements} }}\nrelax with a")
    early, late = (profile_of([10, MILLION], ready=[2.0, ready]) for ready in (0.5, 2.0))
    exposed = [predict(manifest, profile, network_with(EACH), 2).exposed for profile in (early, late)]
    assert exposed[1] - exposed[0] == pytest.approx(4 * MILLION * EACH, abs=0.01)


@pytest.mark.parametrize(
    ("spec", "ready", "copies"),
    [
        ("relax gradients", 2.0, 2),
        ("relax gradients", 0.5, 1),  # the copy to the CPU overlaps with the backward pass
        ("algorithm a { grad = mean(2 * grad)  step }\nrelax with a", 2.0, 2),
        ("algorithm a { step  every 4 { weight = weight / 2 } }\nrelax with a", 2.0, 2 / 4),
    ],
)
def test_offload_adds_the_copies_of_an_iteration(spec: str, ready: float, copies: float) -> None:
    manifest, profile, network = manifest_of(spec), profile_of([MILLION], ready=[ready]), network_with(1e-12)
    offloaded = replace(network, offload=LinearCost(0.0, EACH))
    added = predict(manifest, profile, offloaded, 2).iteration - predict(manifest, profile, network, 2).iteration
    assert added == near(copies * 4 * MILLION * EACH)


def test_the_products_of_matrices_take_time_by_their_operations() -> None:
    """PowerSGD has three products with 2 * rows * columns * rank operations each."""
    profile = profile_of([1])
    profile = replace(profile, parameters=(replace(profile.parameters[0], shape=(3000, 1000)),))
    processor = replace(FREE, matrices=replace(FREE.matrices, product=OperationCost(0.0, 1e-9)))
    found = predict(manifest_of("relax with powersgd { r = 10% }"), profile, network_with(0.0), 2, processor)
    assert found.iteration == near(3.0 + 3 * (2 * 3000 * 1000 * 100) * 1e-9)

"""Buckets that are optimized for a model, a network and a number of workers."""

from __future__ import annotations

import manual_plans as by_hand
import pytest
from sample_plans import manifest_of

from relaxc.manifest import BodyPlan, BucketPlan, FitPlan, Manifest, ParameterPlan, decode, encode
from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.planner.predict.forecast import slowest
from relaxc.planner.profile.profile import ParameterTimes, Profile
from relaxc.planner.search import bucket_fit
from relaxc.planner.search.bucket_fit import BucketSearch, fitted, with_fit
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.plan_schedule import schedule_plan

MEGABYTE = 1 << 20
QUARTER = MEGABYTE // 4
CODINGS = {by_hand.MINMAX.text: CodecCost(LinearCost(0, 1e-9), LinearCost(0, 1e-9))}
FAST, SLOW = Network(LinearCost(1e-6, 1e-12), codec_costs=CODINGS), Network(LinearCost(1e-3, 1e-8), codec_costs=CODINGS)


def profile(*names: str, dtype: str = "f32", ready: list[float | None] | None = None) -> Profile:
    """Parameters of 1 MB each. Their gradients are ready 10 ms apart, the last name first."""
    count = len(names)
    times = ready or [(count - n) * 0.01 for n in range(count)]
    return Profile(
        count * 0.01,
        count * 0.01,
        0.0,
        tuple(
            ParameterTimes(name, (QUARTER,), dtype, at, n * 0.01, name)
            for n, (name, at) in enumerate(zip(names, times, strict=True))
        ),
    )


def plan(*bodies: BodyPlan, of: Profile) -> Manifest:
    known = tuple(ParameterPlan(p.name, p.shape, p.dtype) for p in of.parameters)
    return by_hand.manifest(*bodies, parameters=known)


def gradients(of: Profile, **given: object) -> Manifest:
    return plan(by_hand.body(None, by_hand.exchange(**given)), of=of)


def fit(manifest: Manifest, of: Profile, network: Network, workers: int) -> FitPlan:
    made = fitted(manifest, of, network, workers).manifest.fit
    assert made is not None
    return made


def named(made: FitPlan) -> list[tuple[str, ...]]:
    return [bucket.parameters for bucket in made.gradients]


def test_a_high_latency_makes_larger_buckets() -> None:
    of = profile(*"abcdef")
    assert len(named(fit(gradients(of), of, SLOW, 2))) > 2
    few = named(fit(gradients(of), of, Network(LinearCost(0.5, 1e-12)), 2))
    assert few == [("f",), ("e", "d", "c", "b", "a")]  # an exchange has a latency of one second


def test_gradients_are_sent_in_the_order_in_which_they_are_ready() -> None:
    """A parameter without a gradient counts at the end of backward."""
    of = profile(*"abcd", ready=[0.01, None, 0.03, 0.02])
    flat = [name for bucket in named(fit(gradients(of), of, FAST, 2)) for name in bucket]
    assert flat == ["a", "d", "c", "b"]


def test_bodies_share_no_bucket() -> None:
    of = profile(*"abcdef")
    coded = by_hand.body(("or", ("name", "b"), ("name", "e")), by_hand.exchange(codec=by_hand.MINMAX))
    made = fit(plan(coded, by_hand.body(None, by_hand.exchange()), of=of), of, SLOW, 4)
    assert all(bucket.body == (0 if set(bucket.parameters) <= set("be") else 1) for bucket in made.gradients)
    assert sorted(name for bucket in named(made) for name in bucket) == list("abcdef")
    last = [min("abcdef".index(name) for name in bucket) for bucket in named(made)]
    assert last == sorted(last, reverse=True)


def mixing() -> Manifest:
    return manifest_of("choco")


def test_weights_are_sent_in_the_order_in_which_forward_reads_them() -> None:
    of = profile(*"abcd")
    made = fit(mixing(), of, FAST, 2)
    assert [name for bucket in made.programs for name in bucket.parameters] == list("abcd")
    assert [module for bucket in made.programs for module in bucket.readers] == list("abcd")
    assert not made.gradients


def test_the_first_weights_have_their_own_bucket() -> None:
    """Forward can then start before the other weights are decoded."""
    of = profile(*"abcdefgh")
    slow = Network(
        LinearCost(1e-6, 1e-9), codec_costs={by_hand.MINMAX.text: CodecCost(LinearCost(0, 1e-8), LinearCost(0, 4e-8))}
    )
    first = fit(mixing(), of, slow, 2).programs[0]
    assert len(first.parameters) < 8


def test_a_schedule_uses_the_optimized_buckets() -> None:
    of = profile(*"abcd")
    by_name = FitPlan(2, "", (BucketPlan(0, ("c", "a")), BucketPlan(0, ("b", "d"))), ())
    manifest = with_fit(gradients(of), by_name)
    members = [Parameter(n, name, (8,), "f32") for n, name in enumerate("abcd")]
    assert [b.parameters for b in schedule_plan(manifest, members, 2, 0).buckets] == [(2, 0), (1, 3)]
    frozen = [Parameter(0, "b", (8,), "f32"), Parameter(1, "c", (8,), "f32"), Parameter(2, "e", (8,), "f32")]
    assert [b.parameters for b in schedule_plan(manifest, frozen, 2, 0).buckets] == [(1,), (0,), (2,)]


def test_optimized_buckets_of_programs_are_divided_by_group() -> None:
    manifest = with_fit(mixing(), FitPlan(2, "", (), (BucketPlan(0, tuple("abcd")),)))
    members = [Parameter(n, name, (8,), "f32") for n, name in enumerate("abcd")]
    assert [b.parameters for b in schedule_plan(manifest, members, 2, 0, ["x", "y", "x", "x"]).buckets] == [
        (0, 2, 3),
        (1,),
    ]


def test_the_hash_of_a_plan_covers_its_buckets() -> None:
    of = profile(*"abcd")
    bare = gradients(of)
    one, other = (fitted(bare, of, network, 2).manifest for network in (Network(LinearCost(0.5, 0.0)), SLOW))
    assert len({bare.hash, one.hash, other.hash}) == 3
    assert decode(encode(one)) == one


@pytest.mark.parametrize("spec", ["relax gradients", "relax gradients { compress = 8bit }", "choco"])
def test_no_size_is_faster_than_the_chosen_one(spec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    of, manifest = profile(*"abcdefgh"), manifest_of(spec)
    chosen = fitted(manifest, of, SLOW, 4)
    assert chosen.timeline == slowest(chosen.manifest, of, SLOW, 4)
    for size in bucket_fit.BUCKET_SIZES:
        monkeypatch.setattr(bucket_fit, "BUCKET_SIZES", (size,))
        other = fitted(manifest, of, SLOW, 4).timeline.iteration
        assert chosen.timeline.iteration <= other * (1 + bucket_fit.MIN_GAIN)


def test_cores_change_the_prediction_but_not_the_plan() -> None:
    of, manifest = profile(*"abcdefgh"), manifest_of("relax gradients { compress = 8bit }")
    one, two = (fitted(manifest, of, FAST, 4, cores) for cores in (1, 2))
    assert one.manifest == two.manifest and one.timeline.iteration > two.timeline.iteration


def test_a_search_over_several_networks_gives_the_plan_of_each() -> None:
    of = profile(*"abcdefgh")
    search = BucketSearch(gradients(of), of, 4)
    assert all(search.over(network) == fitted(gradients(of), of, network, 4) for network in (FAST, SLOW))


@pytest.mark.parametrize(
    ("statements", "order"), [("grad = mix(grad, ring)  step", "dcba"), ("step  weight = mix(weight, ring)", "abcd")]
)
def test_a_program_is_sent_in_the_order_of_the_pass_that_it_overlaps_with(statements: str, order: str) -> None:
    made = fit(manifest_of(f"algorithm a() {{ {statements} }}\nrelax with a"), profile(*"abcd"), SLOW, 2)
    assert "".join(name for bucket in made.programs for name in bucket.parameters) == order

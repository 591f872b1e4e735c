"""Fused kernels of known algorithms, each with the expected result in numpy."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import manual_codecs as codecs
import msgspec
import numpy as np
from kernel_calls import KEY, SHARED, Array, from_bits, new_residual, to_bits
from manual_codecs import apply
from operands import store_to

from relaxc.compiler.ir.paths import FusedKernel, PathBody, Transfer
from relaxc.compiler.ir.program import (
    Codec,
    CodecLet,
    Constant,
    Exchange,
    Let,
    Optimizer,
    Read,
    Reduce,
    SendField,
    State,
)
from relaxc.compiler.numerics import codecs as evaluate
from relaxc.plan.manifest import SavedValuePlan
from relaxc.plan.message_layout import Field, Layout, WireType
from relaxc.plan.random_numbers import parameter_keys
from relaxc.plan.topology.topology import Topology

W, G = Read("weight"), Read("grad")
WORKERS = 3
WEIGHTS = (0.25, 1 / 3, 5 / 12)


@dataclass
class World:
    """The inputs of a fused kernel for one parameter.

    `memory` is in the type of arithmetic, `numbers` are CPU scalars in f64, and `inputs` are the values that other
    workers have encoded into their messages.
    """

    memory: Mapping[str, Array]
    numbers: Mapping[str, float]
    inputs: list[Array]
    codec: Codec | None
    dtype: str
    first: int
    parameter: int

    def __getitem__(self, name: str) -> Array:
        return self.memory[name]

    @property
    def real(self) -> Any:
        return np.float64 if self.dtype == "f64" else np.float32

    def number(self, value: float) -> Any:
        """Round a CPU scalar once, to the type of arithmetic."""
        return self.real(value)

    def code(self, value: Array) -> bytes:
        assert self.codec is not None
        return evaluate.encode(self.codec, value, parameter_keys(KEY, self.parameter), self.first, shared=self.shared)

    @property
    def shared(self) -> tuple[int, int]:
        return parameter_keys(SHARED, self.parameter)

    def decode(self, message: bytes, near: Array | None = None) -> Array:
        assert self.codec is not None
        size = next(iter(self.memory.values())).size
        return evaluate.decode(self.codec, message, size, self.real, near, self.first, self.shared)

    def arrived(self, near: Array | None = None) -> list[Array]:
        assert self.codec is not None
        sent = [evaluate.encode(self.codec, x, first=self.first, shared=self.shared) for x in self.inputs]
        return [self.decode(message, near) for message in sent]

    def stored(self, value: Array) -> Array:
        """Round a value to the parameter's own type."""
        return from_bits(to_bits(value, self.dtype), self.dtype)


@dataclass
class Outcome:
    """The values that the kernel stores, before non-finite ones are left out of states, and its message."""

    stores: dict[str, Array]
    message: bytes = b""


@dataclass(frozen=True)
class Case:
    name: str
    body: PathBody
    fused_kernel: FusedKernel
    meaning: Callable[[World], Outcome]
    numbers: Mapping[str, float] = field(default_factory=dict)
    libm: bool = False
    """Whether the kernel calls functions that C libraries round differently in f64."""

    @property
    def transfer(self) -> Transfer | None:
        number = self.fused_kernel.encodes if self.fused_kernel.encodes is not None else self.fused_kernel.decodes
        return None if number is None else self.body.transfers[number]


def body(
    fused_kernel: FusedKernel, states: str = "", scalars: str = "", transfer: Transfer | None = None, kept: int = 0
) -> Any:
    made = [State(name, Constant(0.0), "tensor") for name in states.split()]
    made += [State(name, Constant(0.0), "parameter_scalar") for name in scalars.split()]
    transfers = () if transfer is None else (transfer,)
    return PathBody(
        None, None, tuple(made), (), transfers, (SavedValuePlan("tensor", 1),) * kept, (fused_kernel,), (), ()
    )


def transfer(kind: str, codec: Codec, feedback: str = "none", pre_encoded: bool = False) -> Transfer:
    topology = Topology("ring") if kind == "mix" else None
    exchange = Exchange(kind, Read("x"), codec, feedback, "all", topology, 0)
    return Transfer(exchange, "message", "message", 0, 1, pre_encoded=pre_encoded)


def finite(value: Array, old: Array) -> Array:
    return np.where(np.isfinite(value), value, old)


def total(parts: list[Array]) -> Array:
    """Add up the parts in their order, from -0."""
    out = np.full_like(parts[0], -0.0)
    for part in parts:
        out = out + part
    return out


def lanes(x: Array) -> Any:
    """The partial sums of plan/message_layout.py, element by element."""
    sums = np.zeros(32, x.dtype)
    for i, v in enumerate(x):
        sums[i % 32] += v
    while sums.size > 1:
        sums = sums[: sums.size // 2] + sums[sums.size // 2 :]
    return sums[0]


# --- updates without messages


def _adam() -> Case:
    """The update of one_bit_adam. `m` and `v` are read after they were assigned."""
    m = apply("+", apply("*", 0.9, Read("m")), apply("*", apply("-", 1, 0.9), G))
    v = apply("+", apply("*", 0.999, Read("v")), apply("*", 0.001, apply("^", G, 2)))
    lets = (Let("m.1", apply("finite", m, Read("m"))), Let("v.1", apply("finite", v, Read("v"))))
    rate = apply("/", Read("lr"), apply("-", 1, apply("^", 0.9, apply("+", Read("t"), 1))))
    step = apply("/", apply("*", rate, Read("m.1")), apply("+", apply("sqrt", Read("v.1")), 1e-8))
    stores = (store_to("m", Read("m.1")), store_to("v", Read("v.1")), store_to("weight", apply("-", W, step)))
    fused_kernel = FusedKernel(lets, stores)

    def meaning(w: World) -> Outcome:
        m = finite(w.number(0.9) * w["m"] + w.number(1 - 0.9) * w["grad"], w["m"])
        v = finite(w.number(0.999) * w["v"] + w.number(0.001) * (w["grad"] * w["grad"]), w["v"])
        rate = w.number(w.numbers["lr"] / (1 - 0.9 ** (w.numbers["t"] + 1)))
        return Outcome({"m": m, "v": v, "weight": w["weight"] - rate * m / (np.sqrt(v) + w.number(1e-8))})

    return Case("adam", body(fused_kernel, "m v"), fused_kernel, meaning, {"lr": 0.01, "t": 4.0})


def _swap() -> Case:
    """All operands are read before any of them is written."""
    fused_kernel = FusedKernel(
        (), (store_to("a", Read("b")), store_to("b", Read("a")), store_to("grad", W), store_to("weight", G))
    )
    return Case(
        "swap",
        body(fused_kernel, "a b"),
        fused_kernel,
        lambda w: Outcome({"a": w["b"], "b": w["a"], "grad": w["weight"], "weight": w["grad"]}),
    )


def _rounded_between() -> Case:
    """A weight that is read after its assignment has been rounded to its type."""
    lets = (Let("w", apply("stored", apply("*", W, apply("/", 1, 3)))),)
    fused_kernel = FusedKernel(
        lets, (store_to("weight", Read("w")), store_to("a", apply("-", Read("w"), G)), store_to("saved.0", W))
    )

    def meaning(w: World) -> Outcome:
        third = w.stored(w["weight"] * w.number(1 / 3))
        return Outcome({"weight": third, "a": third - w["grad"], "saved.0": w["weight"]})

    return Case("rounded between", body(fused_kernel, "a", kept=1), fused_kernel, meaning)


def _everything() -> Case:
    """Every function, division by zero, conditions, and a state of the user's optimizer."""
    x, y = Read("a"), Read("b")
    pick = apply("where", apply("and", apply(">", x, y), apply(">=", Read("t"), 3)), apply("exp", y), apply("sign", x))
    bent = apply("clamp", apply("mod", x, 0.25), -0.1, apply("max", apply("wrap", y, Read("lr")), apply("min", x, y)))
    roots = apply("*", apply("log", apply("abs", x)), apply("log2", apply("+", apply("abs", y), 1)))
    powers = apply("*", apply("^", x, -3), apply("^", apply("abs", y), 0.3))
    rest = apply("+", apply("round", x), apply("*", apply("floor", y), apply("not", apply("==", x, 0))))
    stores = (
        store_to("a", pick), store_to("b", bent), store_to("saved.0", apply("/", roots, x)), store_to("saved.1", powers),
        store_to("grad", apply("*", rest, Optimizer("exp_avg", True))), store_to("weight", Read("lr")),
    )  # fmt: skip
    fused_kernel = FusedKernel((), stores)

    def meaning(w: World) -> Outcome:
        x, y, lr = w["a"], w["b"], w.number(w.numbers["lr"])

        def precise(f: Any, *of: Array) -> Array:
            return np.asarray(f(*(np.float64(v) for v in of))).astype(w.real)

        def least(a: Any, b: Any) -> Array:
            return np.where((a < b) | np.isnan(a), a, b)

        def greatest(a: Any, b: Any) -> Array:
            return np.where((a > b) | np.isnan(a), a, b)

        wrapped = y - lr * np.rint(y / lr)
        modulo = x - w.number(0.25) * np.floor(x / w.number(0.25))
        roots = precise(np.log, np.abs(x)) * precise(np.log2, np.abs(y) + w.number(1))
        rest = np.rint(x) + np.floor(y) * (x != 0).astype(w.real)
        return Outcome(
            {
                "a": np.where(x > y, precise(np.exp, y), np.sign(x)),
                "b": least(greatest(modulo, w.number(-0.1)), greatest(wrapped, least(x, y))),
                "saved.0": roots / x,
                "saved.1": w.number(1) / (x * x * x) * precise(np.power, np.abs(y), np.full_like(y, 0.3)),
                "grad": rest * w["optimizer.exp_avg"],
                "weight": np.full_like(x, lr),
            }
        )

    return Case(
        "everything", body(fused_kernel, "a b", kept=2), fused_kernel, meaning, {"lr": 0.7, "t": 3.0}, libm=True
    )


def _powers_of_two() -> Case:
    """Exponents and powers of two, also beyond both ends of each type. They are exact."""
    x, exponent = Read("a"), apply("logb", Read("a"))
    far = apply("round", apply("*", Read("b"), 700))
    stores = (
        store_to("saved.0", exponent), store_to("saved.1", apply("^", 2, far)), store_to("a", apply("^", 2, exponent)),
        store_to("b", apply("*", x, apply("^", 2, apply("neg", exponent)))),
    )  # fmt: skip
    fused_kernel = FusedKernel((), stores)

    def meaning(w: World) -> Outcome:
        x = w["a"]
        exponent = np.array([_exponent(float(v)) for v in x], w.real)

        def two_to(v: Array) -> Array:
            return np.array([2.0 ** min(max(float(n), -1100), 1023) if n < 1024 else n * np.inf for n in v], w.real)

        far = np.rint(w["b"] * w.number(700))
        return Outcome({"saved.0": exponent, "saved.1": two_to(far), "a": two_to(exponent), "b": x * two_to(-exponent)})

    return Case("powers of two", body(fused_kernel, "a b", kept=2), fused_kernel, meaning)


def _exponent(x: float) -> float:
    if not 0 < abs(x) < np.inf:
        return -np.inf if x == 0 else abs(x)
    significand, _, power = abs(x).hex().partition("p")
    leading = int(significand.replace(".", ""), 16)
    return float(int(power) + leading.bit_length() - 53)


# --- parameter scalars


def _norms() -> Case:
    inside = apply("sqrt", Reduce("norm", apply("-", W, G)))
    fused_kernel = FusedKernel(
        (), (store_to("size", Reduce("norm", G)), store_to("apart", apply("+", inside, Read("size"))))
    )
    fused_kernel = replace(fused_kernel, writes_scalars=True)

    def meaning(w: World) -> Outcome:
        difference = w["weight"] - w["grad"]
        size = np.sqrt(lanes(w["grad"] * w["grad"]))
        apart = np.sqrt(np.sqrt(lanes(difference * difference))) + w["size"]
        return Outcome({"size": np.full(1, size), "apart": np.full(1, apart)})

    return Case("norms", body(fused_kernel, scalars="size apart"), fused_kernel, meaning)


def _clipped() -> Case:
    fused_kernel = FusedKernel((), (store_to("grad", apply("*", G, apply("min", 1, apply("/", 3, Read("size"))))),))

    def meaning(w: World) -> Outcome:
        scale = w.number(3) / w["size"]
        return Outcome({"grad": w["grad"] * np.where(scale > 1, w.number(1), scale)})

    return Case("clipped", body(fused_kernel, scalars="size"), fused_kernel, meaning)


# --- with messages


def _choco_sends(codec: Codec) -> Case:
    stores = (store_to("seen", apply("+", Read("seen"), Read("coded"))),)
    fused_kernel = FusedKernel((), stores, encodes=0, value=apply("-", W, Read("seen")))

    def meaning(w: World) -> Outcome:
        message = w.code(w["weight"] - w["seen"])
        return Outcome({"seen": w["seen"] + w.decode(message)}, message)

    return Case(
        f"choco sends {codec.text}",
        body(fused_kernel, "seen", transfer=transfer("mix", codec, pre_encoded=True)),
        fused_kernel,
        meaning,
    )


def _choco_receives(codec: Codec) -> Case:
    lets = (Let("around.1", apply("finite", apply("+", Read("around"), Read("arrived")), Read("around"))),)
    weight = apply("+", W, apply("*", 0.4, apply("-", Read("around.1"), Read("seen"))))
    fused_kernel = FusedKernel(lets, (store_to("around", Read("around.1")), store_to("weight", weight)), decodes=0)

    def meaning(w: World) -> Outcome:
        mixed = total([x * w.number(k) for x, k in zip(w.arrived(), WEIGHTS, strict=True)])
        around = finite(w["around"] + mixed, w["around"])
        return Outcome({"around": around, "weight": w["weight"] + w.number(0.4) * (around - w["seen"])})

    made = body(fused_kernel, "around seen", transfer=transfer("mix", codec, pre_encoded=True))
    return Case(f"choco receives {codec.text}", made, fused_kernel, meaning)


def _momentum_sends(codec: Codec) -> Case:
    """With error feedback: the residual is added before encoding and updated after it."""
    value = apply("+", apply("*", 0.9, Read("m")), apply("*", Read("share"), G))
    fused_kernel = FusedKernel((), (store_to("saved.0", G),), encodes=0, value=value)

    def meaning(w: World) -> Outcome:
        put = w.number(0.9) * w["m"] + w.number(w.numbers["share"]) * w["grad"] + w["residual"]
        message = w.code(put)
        residual = new_residual(codec, w.dtype, put - w.decode(message), w["residual"])
        return Outcome({"saved.0": w["grad"], "residual": residual}, message)

    made = body(fused_kernel, "m", transfer=transfer("mean", codec, "both"), kept=1)
    return Case(f"momentum sends {codec.text}", made, fused_kernel, meaning, {"share": 0.1})


def _momentum_receives(codec: Codec) -> Case:
    """The kernel decodes one message from the owner and then computes the update."""
    lets = (Let("m.1", apply("finite", Read("arrived"), Read("m"))),)
    step = apply("/", apply("*", Read("lr"), Read("m.1")), apply("+", apply("sqrt", Read("v")), 1e-8))
    fused_kernel = FusedKernel(lets, (store_to("m", Read("m.1")), store_to("weight", apply("-", W, step))), decodes=0)

    def meaning(w: World) -> Outcome:
        (arrived,) = w.arrived()
        m = finite(arrived, w["m"])
        return Outcome({"m": m, "weight": w["weight"] - w.number(0.01) * m / (np.sqrt(w["v"]) + w.number(1e-8))})

    made = body(fused_kernel, "m v", transfer=transfer("mean", codec, "both"))
    return Case(f"momentum receives {codec.text}", made, fused_kernel, meaning, {"lr": 0.01})


def _mean_of_codes(codec: Codec) -> Case:
    fused_kernel = FusedKernel((), (store_to("grad", Read("arrived")),), decodes=0)

    def meaning(w: World) -> Outcome:
        return Outcome({"grad": total(w.arrived()) * (w.real(1) / w.real(WORKERS))})

    return Case(
        f"mean of {codec.text}",
        body(fused_kernel, transfer=transfer("mean", codec, pre_encoded=True)),
        fused_kernel,
        meaning,
    )


def modulo(bits: int) -> Codec:
    """Levels modulo 2^bits. They are decoded to the value that is next to the one of the receiver (Moniqua, swarm)."""
    unit = 2.0**-4
    fields = (Field("residue", WireType("uint", bits), True),)
    steps = (
        CodecLet("wide", Constant(2.0**bits)),
        SendField(0, "residue", apply("mod", apply("round", apply("/", Read("x"), unit)), Read("wide"))),
    )
    off = apply("wrap", apply("-", Read("residue"), apply("/", Read("y"), unit)), 2.0**bits)
    receive = apply("+", Read("y"), apply("*", unit, off))
    return Codec(f"modulo({bits})", Layout(512, fields), steps, receive, False, "y")


def _swarm_sends(codec: Codec) -> Case:
    stores = (store_to("weight", apply("-", W, Read("coded"))), store_to("saved.0", W))
    fused_kernel = FusedKernel((), stores, encodes=0, value=W)

    def meaning(w: World) -> Outcome:
        message = w.code(w["weight"])
        return Outcome({"weight": w["weight"] - w.decode(message, w["weight"]), "saved.0": w["weight"]}, message)

    made = body(fused_kernel, transfer=transfer("mix", codec, pre_encoded=True), kept=1)
    return Case(f"swarm sends {codec.text}", made, fused_kernel, meaning)


def _nearby_sends_with_feedback(codec: Codec) -> Case:
    """The exchange buffer stores the encoder's input, which includes the residual."""
    fused_kernel = FusedKernel((), (store_to("buffer.0", W),), encodes=0, value=W)

    def meaning(w: World) -> Outcome:
        put = w["weight"] + w["residual"]
        message = w.code(put)
        residual = new_residual(codec, w.dtype, put - w.decode(message, put), w["residual"])
        return Outcome({"buffer.0": put, "residual": residual}, message)

    made = body(
        fused_kernel, transfer=msgspec.structs.replace(transfer("mix", codec, "worker"), receives_into="buffer")
    )
    return Case(f"nearby sends {codec.text}", made, fused_kernel, meaning)


def _swarm_receives(codec: Codec) -> Case:
    stores = (store_to("weight", apply("+", W, Read("arrived"))),)
    fused_kernel = FusedKernel((), stores, decodes=0, near=apply("*", Read("saved.0"), 2))

    def meaning(w: World) -> Outcome:
        parts = w.arrived(near=w["saved.0"] * w.number(2))
        return Outcome({"weight": w["weight"] + total([x * w.number(k) for x, k in zip(parts, WEIGHTS, strict=True)])})

    made = body(fused_kernel, transfer=transfer("mix", codec, pre_encoded=True), kept=1)
    return Case(f"swarm receives {codec.text}", made, fused_kernel, meaning)


def per_tensor(codec: Codec) -> Codec:
    return replace(codec, text=f"{codec.text} per tensor", layout=replace(codec.layout, block=0, unit="tensor"))


CASES = [
    _adam(),
    _swap(),
    _rounded_between(),
    _everything(),
    _powers_of_two(),
    _norms(),
    _clipped(),
    *(_choco_sends(c) for c in (codecs.onebit(512), per_tensor(codecs.onebit()), codecs.cast("real"))),
    *(_choco_receives(c) for c in (codecs.onebit(512), per_tensor(codecs.minmax(4)), codecs.cast("f16"))),
    *(make(c) for make in (_choco_sends, _choco_receives) for c in (codecs.topk(0.1), codecs.randomk(9), codecs.dct())),
    *(_momentum_sends(c) for c in (codecs.onebit(512), codecs.minmax(8, 512, True), per_tensor(codecs.everything()))),
    *(_momentum_receives(c) for c in (codecs.onebit(512), per_tensor(codecs.absmax(3)))),
    *(_mean_of_codes(c) for c in (codecs.minmax(8), codecs.everything())),
    *(_swarm_sends(c) for c in (modulo(8), per_tensor(modulo(3)))),
    _nearby_sends_with_feedback(modulo(8)),
    *(_swarm_receives(c) for c in (modulo(8), per_tensor(modulo(5)))),
]

"""Kernels of every kind: those of routes, of fused kernels, and of all shipped specs."""

from functools import cache

import manual_codecs as codecs
from fused_kernel_cases import CASES as FUSED_KERNELS
from fused_kernel_cases import modulo, per_tensor

from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.exchange_kernels import Kernels, build_kernel, gradient_exchange
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.compiler.codegen.plan import program_plan
from relaxc.compiler.codegen.program_kernels import build_fused_kernel
from relaxc.compiler.ir.program import Codec
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import ITEM_BYTES
from relaxc.plan.routes import Kernel, gather_kernels

DTYPES = tuple(ITEM_BYTES)
ROUTES = [
    Kernel("encode_kept", "none", averages=False, residual=True, owner=False),
    Kernel("reduce_kept", "many", averages=True, residual=True, owner=True),
    Kernel("decode", "one", averages=False, residual=False, owner=False, decodes=True),
    Kernel("encode", "none", averages=False, residual=False, owner=False),
]
MIX, MEAN = (gather_kernels(kind, "none")[1] for kind in ("mix", "mean"))
BLOCKS = (1, 7, 96, 512, 4096)
PLAIN = [
    *(codecs.cast(kind) for kind in ("f32", "f16", "bf16", "real")),
    *map(codecs.minmax, range(1, 9), (512, 1, 7, 96, 1000, 4096, 2048, 128), strict=True),
    *map(codecs.absmax, range(2, 9), (7, 512, 4096, 33, 512, 96, 512), strict=True),
    *(codecs.minmax(8, block, True) for block in BLOCKS),
    codecs.onebit(7), codecs.onebit(2048), codecs.onebit(70000), codecs.qsgd(3), codecs.qsgd(6, 96), codecs.natural(),
    codecs.ternary(), codecs.signs(), codecs.everything(), codecs.everything(96), per_tensor(codecs.minmax(4)),
    per_tensor(codecs.everything()), modulo(3), codecs.modulo(8), codecs.randomk(100), codecs.randomk(7),
]  # fmt: skip
SELECTING = [
    codecs.topk(0.01),
    codecs.topk(0.3),
    codecs.topk(5),
    codecs.topk(3, 7),
    codecs.topk(0.02, 512),
    codecs.topk(2000, 64),
    codecs.topk(0.1, 512, codecs.minmax(2)),
    codecs.topk(0.3, None, codecs.qsgd(3, 96)),
    codecs.topk(40, 4096, per_tensor(codecs.onebit(8))),
    codecs.dct(8, 4),
    codecs.dct(3, 0.5),
    codecs.dct(32, 20),
    codecs.dct(1, 1),
]
"""Codecs that select elements. Their messages are not encoded a second time here."""
GUARDED = [codecs.guarded(8, 0.001), codecs.guarded(4, 0.01, 37), per_tensor(codecs.guarded(5, 0.01))]


def by_routes() -> list[BlockKernel]:
    """Each codec with several kernels of routes. Kernels and types take turns."""
    made = [
        (codec, ROUTES[(number + turn) % len(ROUTES)], DTYPES[(number // 4 + turn) % 4])
        for number, codec in enumerate(PLAIN)
        for turn in range(3)
    ]
    for number, codec in enumerate(SELECTING):
        made += [(codec, kernel, DTYPES[(number + k) % 4]) for k, kernel in enumerate((ROUTES[0], MEAN, MIX))]
    made += [(codecs.topk(0.05), ROUTES[0], "f64"), (codecs.dct(16, 9), ROUTES[0], "f64")]
    made += [(codec, ROUTES[3], DTYPES[n % 4]) for n, codec in enumerate(SELECTING)]  # no residual breaks ties
    made += [(codec, MIX, DTYPES[n % 4]) for n, codec in enumerate(PLAIN[::4])]
    for number, codec in enumerate(GUARDED):
        kernels = gather_kernels("mix", "none", has_decode_check=True)
        made += [(codec, kernel, ("f32", "f64")[number % 2]) for kernel in kernels]
    kernels = [build_kernel(_symbol("route", n, codec, k.name, d), codec, k, d) for n, (codec, k, d) in enumerate(made)]
    return kernels + _capped() + _scaled() + fitted_kernels()


def _capped() -> list[BlockKernel]:
    """The kernels of workers and owners with a cap, for short and long blocks and for a whole tensor."""
    capped = (codecs.absmax(3, 7), codecs.minmax(4, 4096), codecs.cast("f16"), per_tensor(codecs.minmax(4)))
    made = [(codec, ROUTES[turn], DTYPES[(n + turn) % 4]) for n, codec in enumerate(capped) for turn in range(2)]
    return [
        build_kernel(_symbol("capped", n, c, k.name, d), c, k, d, is_capped=True) for n, (c, k, d) in enumerate(made)
    ]


def _scaled() -> list[BlockKernel]:
    """The kernels that apply the scales of `equilibrate`, for short and long blocks and for a whole tensor."""
    scaled = (codecs.absmax(3, 7), codecs.minmax(4, 4096), per_tensor(codecs.minmax(4)), codecs.fitted(2.5))
    steps = (ROUTES[0], ROUTES[2], MEAN)
    made = [(codec, step, DTYPES[(n + turn) % 4]) for n, codec in enumerate(scaled) for turn, step in enumerate(steps)]
    return [
        build_kernel(_symbol("scaled", n, c, k.name, d), c, k, d, has_scales=True) for n, (c, k, d) in enumerate(made)
    ]


def fitted_kernels() -> list[BlockKernel]:
    """The kernels of the default's plans in f32, and then other blocks, types and routes."""
    made = [(codecs.fitted(3), route, "f32") for route in ROUTES[:3]]
    others = (codecs.fitted(1.5), codecs.fitted(8), codecs.fitted(2.5, 2040), codecs.fitted(4, 100))
    made += [
        (codec, ROUTES[(n + k) % 4], DTYPES[(1 + n + 2 * k) % 4]) for n, codec in enumerate(others) for k in (0, 1)
    ]
    made.append((codecs.fitted(2), MIX, "f32"))
    return [
        build_kernel(_symbol("fitted", n, c, k.name, d), c, k, d, is_capped=True) for n, (c, k, d) in enumerate(made)
    ]


def _symbol(kind: str, number: int, codec: Codec | None, name: str, dtype: str) -> str:
    text = "".join(c if c.isalnum() else "_" for c in (codec.text if codec else ""))
    return f"{kind}_{number}_{name}_{text}_{dtype}"


def fused_kernels() -> list[BlockKernel]:
    """Each fused kernel in two types, which take turns."""
    made = []
    for number, case in enumerate(FUSED_KERNELS):
        for dtype in (DTYPES[number % 4], DTYPES[(number + 1 + number // 4) % 4]):
            symbol = _symbol("fused", number, None, "".join(c if c.isalnum() else "_" for c in case.name), dtype)
            made.append(build_fused_kernel(symbol, case.body, case.fused_kernel, dtype).kernel)
    return list({kernel.symbol: kernel for kernel in made}.values())


@cache
def of_specs(dtypes: tuple[str, ...] = DTYPES) -> tuple[BlockKernel, ...]:
    """All kernels of the shipped specs."""
    kernels = Kernels(dtypes)
    for path in sorted(folder("specs").glob("*.relax")):
        typed = pipeline.to_checked(pipeline.to_spec(Source(str(path), path.read_text()), {}))
        for body in pipeline.to_paths(typed.program).bodies:
            if body.gradient is not None:
                gradient_exchange(body.gradient, kernels)
            program_plan(body, kernels)
    return tuple(kernels.by_symbol.values())


def by_specs() -> list[BlockKernel]:
    """All kernels of the shipped specs in f32, and some of them in the other types."""
    others = [k for k in of_specs() if k.dtype != "f32"]
    return [*(k for k in of_specs() if k.dtype == "f32"), *others[::6]]

"""Writes random codecs, and the clauses that use them."""

from fuzzing.draws import Draws

DENSE = (
    "8bit", "4bit", "3bit", "2bit", "1bit", "bf16", "fp16", "fp8(16)", "nf4", "mxfp4", "natural", "ternary", "qsgd(3, 7)",
    "minmax(3, 5, stochastic)", "absmax(5, 33)", "fitted(2.5, 400)", "fitted(4)", "bagua_minmax", "signs",
)  # fmt: skip
SPARSE = ("topk(30%)", "topk(3, 8bit)", "randomk(25%)", "dct(3, 2)")
NEAR = ("modulo(4, unit = auto, block = 9)", "modulo(4, unit = 0.25, block = 16)")


def codec(draws: Draws) -> tuple[str, bool]:
    """Return a codec, and whether it sends only some elements."""
    if draws.has("own codecs") and draws.chance(0.7):
        writer = CodecWriter(draws)
        return draws.define("codec", writer.lines()), writer.is_sparse
    is_sparse = draws.chance(0.2)
    return draws.choice(SPARSE if is_sparse else DENSE), is_sparse


def near_codec(draws: Draws) -> str:
    """Return a codec whose receiver decodes with its own value."""
    if not draws.has("own codecs"):
        return draws.choice(NEAR)
    send = f"send residue: uint(4) = mod({draws.pick('round', 'dither')}(2 * x), 16)"
    return draws.define("codec", [send, "receive near y = y + wrap(residue - 2 * y, 16) / 2"])


def mean_clauses(draws: Draws, workers: int) -> list[str]:
    if not draws.has("compression") or draws.chance(0.25):
        return ["route = gather"] if workers > 2 else []  # An all-reduce would choose the order of its additions.
    name, is_sparse = codec(draws)
    feedback = draws.pick("auto", "none", "worker", "both", not is_sparse and "capped")
    route = draws.pick("auto", "auto", "gather", not is_sparse and "all")
    return [f"compress = {name}", f"feedback = {feedback}", f"route = {route}"]


def gossip_clauses(draws: Draws) -> list[str]:
    if not draws.has("compression") or draws.chance(0.25):
        return []
    name = near_codec(draws) if draws.chance(0.25) else codec(draws)[0]
    return [f"compress = {name}", f"feedback = {draws.pick('auto', 'none', 'worker')}"]


class CodecWriter:
    """Writes the body of one codec: some values for each block, then one or two fields for each element."""

    def __init__(self, draws: Draws) -> None:
        self.draws = draws
        self.side = draws.pick(2, 3, 4, 8)
        self.block = draws.pick(self.side**2, 64, draws.pick(1, 2, 7, 31, 32, 100, 512, 5000), None)
        self.unit = f"block({self.block})" if self.block else draws.pick("tensor", "chunk")
        self.per_element = ["x", "x"]
        self.per_block: list[str] = []
        self.scales: list[str] = []
        """The values of `per_block` that are sent."""
        self.terms: list[str] = []
        """The summands of `receive`."""
        self.is_sparse = False

    def lines(self) -> list[str]:
        lines = [self.block_statement() for _ in range(self.draws.randint(0, 2))]
        lines += [self.element_field() for _ in range(self.draws.randint(1, 2))]
        return [f"per {self.unit}", *lines, f"receive = 0.25 * ({' + '.join(self.terms)})"]

    def block_statement(self) -> str:
        name, value = self.draws.new_name("e"), self.draws.pick(lambda: self.block_value(1), "max(abs(x))")
        self.per_block.append(name)
        if self.draws.chance(0.15):
            return f"let {name} = {value}"
        self.scales.append(name)
        self.terms.append(f"(0.01 * {name})")
        wire = self.draws.pick("f32", "f16", "bf16", "real", "uint(8)", "int(3)", "table(0.1, 1, 4)")
        return f"send {name}: {wire} = {value}"

    def element_field(self) -> str:
        draws = self.draws
        name, value, wire = draws.new_name("e"), self.element_value(draws.randint(0, 2)), self.element_wire()
        self.is_sparse |= wire.startswith("top")
        self.per_element.append(name)
        if "int" in wire:
            value = f"{draws.pick('round', 'dither', '')}(3 * {value} / {draws.choice(self.per_block or ['1'])})"
        received = name
        if self.block == self.side**2 and draws.chance(0.3):
            value, received = f"dct({value}, {self.side})", f"idct({name}, {self.side})"
        self.terms.append(
            draws.pick(received, draws.arithmetic(lambda: received, lambda: draws.pick("2", *self.scales)))
        )
        return f"send {name}: {wire} = {value}"

    def element_wire(self) -> str:
        pick, block = self.draws.pick, self.block
        can_select = not self.is_sparse and (self.unit == "tensor" or (block or 0) > 3)
        return pick(
            f"uint({self.draws.randint(1, 8)})",
            f"int({self.draws.randint(2, 8)})",
            pick("f16", "bf16", "f32", "real"),
            f"table(-1, -0.3, 0, 0.5, 2{pick('', ', rounding = stochastic')})",
            block is not None and 30 < block <= 4096 and f"fitted({pick(1, 2.5, 4, 8)})",
            can_select and f"top({pick(1, 3, '30%')}{pick('', ', 1bit', ', qsgd(3, 2)', ', bf16')})",
        )

    def element_value(self, depth: int) -> str:
        if depth <= 0:
            return self.draws.choice(self.per_element)
        return self.draws.arithmetic(lambda: self.element_value(depth - 1), lambda: self.any_value(depth - 1))

    def any_value(self, depth: int) -> str:
        draws = self.draws
        rare = draws.pick("mod(index, 3)", self.block is not None and "chosen")
        return draws.pick(lambda: self.element_value(depth - 1), lambda: self.block_value(depth), draws.constant, rare)

    def block_value(self, depth: int) -> str:
        if self.per_block and self.draws.chance(0.4):
            return self.draws.choice(self.per_block)
        return f"{self.draws.pick('min', 'max', 'sum', 'mean', 'norm')}({self.element_value(depth)})"

"""Writes the statements of a random algorithm."""

from fuzzing import codecs
from fuzzing.case import Loop
from fuzzing.draws import Draws, braced
from fuzzing.expressions import NUMBER, SCALAR, WHOLE, ExpressionWriter, call

MAX_BLOCKS, MAX_EXCHANGES = 3, 3


class AlgorithmWriter(ExpressionWriter):
    """Writes one algorithm. `around` lists the kinds of the blocks that enclose a statement."""

    def __init__(self, draws: Draws, loop: Loop) -> None:
        super().__init__(draws, loop)
        self.states: list[str] = []
        self.blocks_left = MAX_BLOCKS

    def lines(self) -> list[str]:
        draws = self.draws
        lines = [self.state() for _ in range(draws.randint(0, 3))]
        if draws.has("every") and draws.chance(0.3):
            lines.append("state period = 2")
            self.names["period"] = NUMBER
        self.names["grad"], self.exchanges_left = WHOLE, MAX_EXCHANGES
        if draws.chance(0.3):
            lines.append(f"grad = {self.mean('grad')}")
        if draws.has("grad"):
            lines += self.statements(draws.randint(1, 3))
        self.is_after_backward = True
        limit = 3 if len(draws.features) > 3 else 7  # A program with few features is cheap, so it may be long.
        lines += self.statements(draws.randint(0, limit - 1)) + self.step() + self.statements(draws.randint(1, limit))
        lines += self.observations()
        return [*lines, f"weight = {self.mean('weight')}"] if draws.chance(0.2) else lines

    def mean(self, value: str) -> str:
        return call("mean", value, *codecs.mean_clauses(self.draws, self.loop.workers))

    def state(self) -> str:
        draws = self.draws
        name, kind = draws.new_name("s"), self.kind()
        first = draws.constant() if kind in (NUMBER, SCALAR) else draws.pick("", "0 * ") + self.tensor_leaf(kind)
        self.names[name] = kind
        self.states.append(name)
        return f"state {name} = {self.maybe_round8(first)}"

    def step(self) -> list[str]:
        own_update = not self.loop.adam and ["weight -= lr * (grad + optimizer.momentum * weight)"]
        return self.draws.pick(*[["step"]] * 7, own_update, self.draws.has("every") and braced("every 2", ["step"]))

    def observations(self) -> list[str]:
        """Add the states and most lets to the weight, so that a wrong value changes the weights."""
        lines = []
        for name, kind in self.names.items():
            if name in self.states or (name not in ("weight", "grad") and self.draws.chance(0.7)):
                value = name if kind in (WHOLE, NUMBER, SCALAR) else f"sqrt(norm(row_norms({name})))"
                lines.append(f"weight += 0.01 * {value}")
        return lines

    def statements(self, count: int, around: tuple[str, ...] = ()) -> list[str]:
        return [line for _ in range(count) for line in self.statement(around)]

    def statement(self, around: tuple[str, ...]) -> list[str]:
        draws = self.draws
        if (kinds := self.possible_blocks(around)) and draws.chance(0.4):
            self.blocks_left -= 1
            kind = draws.choice(kinds)
            return self.asynchronous_block(around) if kind == "async" else self.blocks(kind, around)
        if draws.has("messages") and self.exchanges_left > 0 and draws.chance(0.2):
            return self.message()
        return [self.let() if draws.chance(0.35) else self.assignment(around)]

    def possible_blocks(self, around: tuple[str, ...]) -> list[str]:
        if self.blocks_left <= 0 or len(around) > 1 or "async" in around:
            return []
        delays = [] if "after" in around else ["after", "async"] if self.is_after_backward else ["after"]
        return [kind for kind in ("every", "phase", *delays) if self.draws.has(kind)]

    def let(self, is_exchanged: bool = False) -> str:
        name, kind = self.draws.new_name("v"), self.kind()
        value = self.value(kind)
        if is_exchanged and kind != NUMBER:
            value = self.exchange_of_scalar(value) if kind == SCALAR else self.exchange(value)
        self.names[name] = kind
        return f"let {name} = {value}"

    def message(self) -> list[str]:
        draws = self.draws
        message, name, sides = draws.new_name("m"), draws.new_name("v"), self.sides()
        lines = [f"let {message} = encode({self.tensor(sides, 1)}, {codecs.codec(draws)[0]})"]
        lines.append(f"let {name} = {self.exchange(message, is_encoded=True)}{draws.pick('', f' - decode({message})')}")
        self.names[name] = sides
        return lines

    def assignment(self, around: tuple[str, ...]) -> str:
        draws = self.draws
        name = draws.pick("weight" if self.is_after_backward else "grad", *self.states)
        value = self.value(NUMBER if draws.chance(0.04) else self.names[name])
        if "after" in self.possible_blocks(around) and draws.chance(0.2):
            self.blocks_left -= 1
            value = f"delay({value}, {draws.randint(0, 3)})"
        return draws.pick(f"{name} = {value}", f"{name} += 0.25 * {value}", f"{name} = 0.5 * ({name} + {value})")

    def blocks(self, kind: str, around: tuple[str, ...]) -> list[str]:
        draws, inside = self.draws, (*around, kind)
        if kind == "after":
            return [self.let(is_exchanged=draws.chance(0.6)), *self.block(f"after {draws.randint(1, 3)}", inside)]
        if kind == "every":
            return self.block(f"every {self.period()}", inside)
        lengths = [draws.randint(1, 4), draws.pick(3, 100)][: draws.randint(1, 2)]
        return [line for length in lengths for line in self.block(f"phase {draws.new_name('h')} for {length}", inside)]

    def period(self) -> str:
        draws, count = self.draws, self.draws.randint(1, 4)
        if draws.has("staggered") and draws.chance(0.4):
            return f"staggered({count})"
        changing = f"where(t == 0, 1, {count})", "where(mod(t, 5) < 2, 1, 1e9)", "period" in self.names and "period"
        return draws.pick(str(count), "2", "3", "workers", f"geometric({count})", *changing)

    def block(self, header: str, inside: tuple[str, ...], first: tuple[str, ...] = ()) -> list[str]:
        outer = dict(self.names)
        body = [*first, *self.statements(self.draws.randint(0, 2), inside), self.assignment(inside)]
        if "period" in self.names and "async" not in inside and self.draws.chance(0.4):
            body.append("period = 1 + mod(period, 3)")
        self.names = outer
        return braced(header, body)

    def asynchronous_block(self, around: tuple[str, ...]) -> list[str]:
        """Return one or two exchanges, and the `after async` that is their only reader."""
        draws, outer = self.draws, (self.names, self.exchanges_left)
        # An earlier let may hold the result of an exchange, which the block would then make asynchronous.
        self.names = {name: kind for name, kind in self.names.items() if name in ("weight", *self.states)}
        self.exchanges_left = 0
        topology = draws.pick("ring", "random_pairs", "one_peer_exponential", "ready_pairs(ring)", None, None)
        results = [draws.new_name("v") for _ in range(draws.pick(1, 1, 2))]
        lines = [line for name in results for line in self.asynchronous_exchange(name, topology)]
        if not (topology and self.states) or draws.chance(0.15):  # Most states that add up such mixes are refused.
            self.names |= dict.fromkeys(results, WHOLE)
        most = 1 if "phase" in around else 3
        bound = draws.pick("", topology != "ready_pairs(ring)" and f"(max = {draws.randint(1, most)})")
        lines += self.block(f"after async{bound}", (*around, "async"), tuple(f"weight += 0.25 * {v}" for v in results))
        self.names, self.exchanges_left = outer
        return lines

    def asynchronous_exchange(self, name: str, topology: str | None) -> list[str]:
        draws, value = self.draws, self.tensor(WHOLE, 1)
        if topology and draws.has("messages"):
            message, codec = draws.new_name("m"), draws.pick(codecs.codec(draws)[0], codecs.NEAR[1])
            return [
                f"let {message} = encode({value}, {codec})",
                f"let {name} = mix({message}, {topology}) - decode({message})",
            ]
        exchange = call("mix", value, topology, *codecs.gossip_clauses(draws)) if topology else self.mean(value)
        return [f"let {name} = {exchange}{draws.pick('', f' - {self.tensor(WHOLE, 1)}')}"]

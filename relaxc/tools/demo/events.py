"""The settings of the demo's workers, and the events that they report, as lines of JSON."""

import json
from dataclasses import asdict, dataclass, field


@dataclass(frozen=True)
class Preparing:
    """A step of preparation, which is not timed."""

    what: str


@dataclass(frozen=True)
class Began:
    """A run has started."""

    run: str
    parameters: int


@dataclass(frozen=True)
class Stepped:
    """A run has made a step."""

    run: str
    step: int
    seconds: float
    """Seconds of training since the start of the run, without evaluation."""
    loss: float


@dataclass(frozen=True)
class Evaluated:
    """A run has evaluated its model."""

    run: str
    step: int
    seconds: float
    loss: float
    """The mean over the held-out sequences of all workers, in nats per character."""


@dataclass(frozen=True)
class Ended:
    """A run has ended."""

    run: str
    step_seconds: float
    """The median time of a step."""
    bytes_sent: float
    """The mean number of bytes that a worker sends in a step, as its network interface counts them."""
    predicted_bytes: float


Event = Preparing | Began | Stepped | Evaluated | Ended
_KINDS: dict[str, type[Event]] = {kind.__name__: kind for kind in (Preparing, Began, Stepped, Evaluated, Ended)}


def to_line(event: Event) -> str:
    return json.dumps({"event": type(event).__name__, **asdict(event)})


def from_line(line: str) -> Event | None:
    """The event in a line. None for another line, which a library may have printed."""
    try:
        fields = json.loads(line)
        return _KINDS[fields.pop("event")](**fields)
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


@dataclass(frozen=True)
class Size:
    """The size of the transformer. `context` is the length of a sequence in characters."""

    vocabulary: int = 96
    context: int = 64
    width: int = 256
    heads: int = 4
    layers: int = 4


@dataclass(frozen=True)
class Settings:
    """The learning rate rises to `rate` over `warmup` steps, then falls linearly to `floor` times `rate` at `steps`."""

    steps: int
    size: Size = field(default_factory=Size)
    seed: int = 0
    rate: float = 1e-3
    floor: float = 0.2
    warmup: int = 10
    evaluate_every: int = 7
    held_out_sequences: int = 48
    overtime: float = 1.3
    """A run may take 1.3 times as many steps as the first one to reach its loss."""

    def rate_at(self, step: int) -> float:
        """The learning rate in a step, as a part of `rate`. Steps count from 0."""
        done = min(1.0, step / self.steps)
        return min(1.0, (step + 1) / self.warmup) * (1 - (1 - self.floor) * done)

    def evaluated_after(self, step: int) -> bool:
        return (step + 1) % self.evaluate_every == 0 or step + 1 == self.steps

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "Settings":
        fields = json.loads(text)
        return cls(**{**fields, "size": Size(**fields["size"])})


def full(steps: int) -> Settings:
    return Settings(steps=steps)


def quick(steps: int) -> Settings:
    """Settings for a test that everything works. They say nothing about speed."""
    return Settings(steps=steps, size=Size(width=64, layers=2), evaluate_every=4, held_out_sequences=8)

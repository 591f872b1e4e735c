"""Parses the text of the option `--network`, such as "1Gbps, 200us", and formats a network as text."""

from relaxc.base.units import (
    LATENCY_WANTED,
    LOSS_WANTED,
    MAX_WORKERS,
    RATE_WANTED,
    TIMES,
    format_rate,
    format_seconds,
    measure,
    rate,
    seconds,
    why_invalid_latency,
    why_invalid_loss,
    why_invalid_rate,
)
from relaxc.compiler.syntax.diagnostics import did_you_mean, did_you_mean_unit, join_words
from relaxc.errors import ModelError
from relaxc.predict.network import DEFAULT_LATENCY, Network, network_from_rates

RATES = ("bandwidth", "inner", "offload")
KEYS = (*RATES, "latency", "loss", "per_host")
UNITS = (*TIMES, "kbps", "Mbps", "Gbps", "Tbps")
EXAMPLE = "write it as --network '10Gbps, 50us, per_host=4'"


def parse_network(text: str) -> Network:
    """Read a network from text. Raises ModelError (RX0440) where the text is wrong.

    In "10Gbps, 50us, 0.02%, inner=100Gbps, per_host=4" only the bandwidth is required. The second value is the
    latency, the third one the fraction of lost packets. `inner` is the bandwidth within a host. For workers that
    offload, `offload=12GB/s` is the rate of copies between a device and the CPU.
    """
    values = parse_measures(text)
    return network_from_rates(
        values["bandwidth"],
        values.get("latency", DEFAULT_LATENCY),
        int(values.get("per_host", 1)),
        values.get("inner"),
        values.get("loss", 0.0),
        values.get("offload"),
    )


def parse_measures(text: str) -> dict[str, float]:
    """The values in the text of a network, by their names in KEYS: bits per second, seconds, fractions and counts.

    Raises ModelError RX0440.
    """
    values: dict[str, float] = {}
    for part in text.split(","):
        key, value = _parse_part(part.strip(), text)
        if key in values:
            raise _error(text, f"{key} is given twice", EXAMPLE)
        values[key] = value
    if "bandwidth" not in values:
        raise _error(text, "it has no bandwidth", f"add {RATE_WANTED}")
    return values


def _parse_part(part: str, text: str) -> tuple[str, float]:
    key, equals, value = (piece.strip() for piece in part.partition("="))
    if not equals:
        return _parse_measure(part, text)
    if key not in KEYS:
        raise _error(text, f"a network has no `{key}`", did_you_mean(key, KEYS) or f"it has {join_words(KEYS)}")
    if key == "per_host":
        if not value.isdecimal() or not 1 <= int(value) <= MAX_WORKERS:
            raise _error(text, f"`{part}` is not a number of workers", "write per_host=4")
        return key, int(value)
    kind, number = _parse_measure(value, text)
    if kind != ("bandwidth" if key in RATES else key):
        wanted = {"latency": LATENCY_WANTED, "loss": LOSS_WANTED}.get(key, RATE_WANTED)
        raise _error(text, f"`{part}` has the wrong unit", f"give {wanted}")
    return key, number


def _parse_measure(value: str, text: str) -> tuple[str, float]:
    """Parse a rate as ("bandwidth", bits per second), a time as ("latency", seconds), or ("loss", fraction)."""
    number, unit = measure(value) or (0.0, "")
    if (bits := rate(number, unit)) is not None:
        kind, amount, problem, wanted = "bandwidth", bits, why_invalid_rate(bits), RATE_WANTED
    elif (time := seconds(number, unit)) is not None:
        kind, amount, problem, wanted = "latency", time, why_invalid_latency(time), LATENCY_WANTED
    elif unit == "%":
        kind, amount, problem, wanted = "loss", number / 100, why_invalid_loss(number / 100), LOSS_WANTED
    else:
        help_ = did_you_mean_unit(value, UNITS) or f"give {RATE_WANTED}, and {LATENCY_WANTED}"
        raise _error(text, f"`{value}`: neither a rate nor a time", help_)
    if problem is not None:
        raise _error(text, f"`{value}`: {problem}", f"give {wanted}")
    return kind, amount


def _error(text: str, problem: str, help: str) -> ModelError:
    return ModelError("RX0440", f"`{' '.join(text.split())}` is not a network: {problem}", help)


def describe_network(network: Network) -> str:
    """Describe a network as in `10 Gbit/s, 50 us, 4 per host`."""
    per_host = f", {network.per_host} per host" if network.per_host > 1 else ""
    loss = f", {100 * network.loss:g} % loss" if network.loss else ""
    offload = ", with offload" if network.offload is not None else ""
    return f"{format_rate(network.rate)}, {format_seconds(network.link.fixed)}{loss}{per_host}{offload}"

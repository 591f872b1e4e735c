"""The table of the rates that the estimated steps assume."""

from benchmarks.gpu.replay import rates
from benchmarks.support.tables import table

OF_CARDS = {
    "memory": ("device memory, 85 % of the data sheet", 1e9, "GB/s"),
    "flops": ("products in f32, 70 % of the data sheet", 1e12, "TFLOP/s"),
    "bus": ("NCCL within a host", 1e9, "GB/s"),
    "channel": ("the same for sends of a communicator that spans hosts", 1e9, "GB/s"),
    "encode": ("`fitted` encodes an element, from its machine code", 1e-12, "ps"),
    "decode": ("`fitted` decodes an element", 1e-12, "ps"),
    "qr_slowdown": ("a QR takes the times below, multiplied by", 1, ""),
}


def microseconds(*seconds: float) -> str:
    return "; ".join(f"{1e6 * each:g}" for each in seconds) + " µs"


COMMON = {
    "a kernel applies the scales of an element": f"{100 * rates.SCALING:g} % of the time to decode it",
    "a QR; each column; each element": microseconds(rates.QR_CALL, rates.QR_COLUMN, rates.QR_ELEMENT),
    "a batch of Cholesky factorizations or solves; each column": microseconds(rates.SOLVER_CALL, rates.SOLVER_COLUMN),
    "the arithmetic of such a batch": f"{rates.SOLVER_SLOWDOWN} times as slow as a product",
    "the shortest kernel": microseconds(rates.SMALLEST_KERNEL),
    "the elements of `fitted` that fill a card": f"{rates.FILLING_ELEMENTS:,.0f}",
    "copies between CPU and GPU": f"{rates.PCIE / 1e9:g} GB/s",
    "one process sends over Gloo": f"{rates.GLOO / 1e9:g} GB/s",
    "the payload of the link": f"{100 * rates.LINK_PAYLOAD:g} %",
    "the latency within a host; of a short link": microseconds(rates.BUS_LATENCY, rates.LINK_LATENCY),
    "the CPU launches a kernel; an NCCL group": microseconds(rates.LAUNCH, rates.NCCL_CALL),
    "CPU time per weight: forward; backward": microseconds(rates.FORWARD_CALL, rates.BACKWARD_CALL),
    "the CPU notices that NCCL has finished": microseconds(rates.POLL),
    "other work of the CPU: before a kernel; before an event": microseconds(rates.BEFORE_KERNEL, rates.BEFORE_EVENT),
}


def assumed_rates() -> str:
    of_cards = {
        text: "; ".join(f"{getattr(card, name) / scale:,g}" for card in rates.CARDS) + f" {unit}".rstrip()
        for name, (text, scale, unit) in OF_CARDS.items()
    }
    cards = {"the cards, in the order of their values": "; ".join(card.name for card in rates.CARDS)}
    return table(["assumption", "value"], (cards | of_cards | COMMON).items())

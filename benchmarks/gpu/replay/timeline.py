"""Estimates the time of a step: replays a recording with one clock for the CPU, for each stream, and for Gloo.

All ranks are alike, and none is late. The kernels of other streams delay the training stream, except for NCCL's.
The loop reads its loss after `backward()`, as Trainer does.
"""

from collections import Counter, defaultdict, deque
from typing import NamedTuple

from benchmarks.gpu.recording import ALL, EXCHANGE_THREAD, Call, Recording
from benchmarks.gpu.replay import rates
from benchmarks.gpu.replay.kernel_times import kernel_seconds, operator_seconds
from benchmarks.gpu.replay.traffic import SENDS, gloo_traffic, nccl_traffic, sends_of

OF_UNSHARDED_TENSORS = ("split_with_sizes_copy", "chunk_cat")
"""FSDP's operators whose work doesn't shrink with more shards."""


class Estimate(NamedTuple):
    """The seconds of a mean step, and the seconds for which it keeps each resource busy. These overlap."""

    step: float
    kernels: float
    operators: float
    processor: float
    within_host: float
    link: float


def processor_seconds(call: Call) -> float:
    """Return the assumed time that the CPU needs before a call."""
    if call.kind in ("op", "kernel", "copy"):
        return rates.BEFORE_KERNEL
    return rates.BEFORE_EVENT if call.kind in ("record", "wait") else 0.0


def estimate(recording: Recording, cluster: rates.Cluster, synchronizes: bool = False) -> Estimate:
    """Replay a recording. With `synchronizes`, each step ends with `torch.cuda.synchronize()`."""
    timeline = Timeline(recording, cluster)
    for step in recording.steps[: -recording.measured]:
        timeline.replay(step, synchronizes)
    start = timeline.now
    timeline.busy.clear()
    for step in recording.steps[-recording.measured :]:
        timeline.replay(step, synchronizes)
    # The bytes in flight may pile up during these few steps, but a long run can't be faster than the link.
    timeline.busy["step"] = max(timeline.now - start, timeline.busy["link"])
    return Estimate(*(timeline.busy[name] / recording.measured for name in Estimate._fields))


class Timeline:
    """The clocks of rank 0. The method `_on_KIND` advances them by a call of this kind."""

    def __init__(self, recording: Recording, cluster: rates.Cluster) -> None:
        self.busy = Counter[str]()
        self._recording, self._cluster = recording, cluster
        self._share = recording.gpus / cluster.gpus if recording.is_divided else 1.0
        """The size of a shard or host slice on the cluster, relative to the recorded one."""
        self._training_stream = recording.calls("compute")[0].fields[0]
        self._across_hosts = {call.fields[2] for call in recording.calls("nccl") if sends_of(call, recording)[1]}
        """The communicators that span both hosts."""
        self._cpu = self._gloo = 0.0
        self._clocks = defaultdict[str, float](float)
        """When each stream, event or communicator has finished its work."""
        self._nccl_ends = defaultdict[str, float](float)
        """For each stream or event, the end of the last NCCL kernel that it depends on."""
        self._side_kernels = deque[tuple[float, float]]()
        """The start and the end of the kernels of other streams that have yet to delay the training stream."""
        self._unsent: list[Call] = []
        self._arrivals: dict[tuple[str, str], float] = {}
        """When Gloo completes each bucket of each exchange."""
        self._layer_call = rates.FORWARD_CALL
        self._is_blocked = False

    @property
    def now(self) -> float:
        return max(self._cpu, self._clocks[self._training_stream])

    def replay(self, step: list[Call], synchronizes: bool) -> None:
        for call in step:
            if not self._recording.is_of_gloo(call):
                self._use_cpu(self._layer_call if call.kind == "compute" else processor_seconds(call))
                getattr(self, f"_on_{call.kind}")(call)
            elif call.kind in ("kernel", "op"):  # Their place in the log is arbitrary, so only their duration counts.
                getattr(self, f"_on_{call.kind}")(call._replace(fields=[self._training_stream, *call.fields[1:]]))
            elif call.kind == "record":  # An earlier event may have had the same address.
                self._clocks[call.fields[1]] = self._nccl_ends[call.fields[1]] = 0.0
        if synchronizes:
            self._cpu = max(self._cpu, *self._clocks.values())

    def _use_cpu(self, seconds: float) -> None:
        self._cpu += seconds
        self.busy["processor"] += seconds

    # --- the loop

    def _on_step(self, _call: Call) -> None:
        self._layer_call = rates.FORWARD_CALL

    def _on_backward(self, _call: Call) -> None:
        self._layer_call = rates.BACKWARD_CALL

    def _on_optimizer(self, _call: Call) -> None:
        self._cpu = self.now

    # --- kernels

    def _launch(self, stream: str, seconds: float, resource: str) -> None:
        self._use_cpu(rates.LAUNCH)
        self.busy[resource] += seconds
        start = max(self._cpu, self._clocks[stream])
        end = start + seconds
        if stream != self._training_stream:
            self._side_kernels.append((start, end))
        while stream == self._training_stream and self._side_kernels and self._side_kernels[0][0] < end:
            first, last = self._side_kernels.popleft()
            end += max(0, last - max(first, start))
        self._clocks[stream] = end

    def _on_compute(self, call: Call) -> None:
        stream, millionths = call.fields
        self._launch(stream, 1e-6 * int(millionths) * self._cluster.compute, "model")

    def _on_op(self, call: Call) -> None:
        stream, name, *tensors = call.fields
        is_of_shards = self._recording.is_sharded and not any(word in name for word in OF_UNSHARDED_TENSORS)
        seconds = operator_seconds(name, tensors, self._cluster.card, self._share if is_of_shards else 1.0)
        self._launch(stream, seconds, "operators")

    def _on_copy(self, call: Call) -> None:
        stream, direction, size = call.fields
        if direction == "on_device":
            self._on_op(call._replace(fields=[stream, "memcpy", f"r{size}:", f"w{size}:"]))
        else:
            self._launch(stream, rates.SMALLEST_KERNEL + int(size) / rates.PCIE, "operators")

    def _on_kernel(self, call: Call) -> None:
        stream, symbol, blocks, messages = call.fields
        kernel, card = self._recording.kernels[symbol], self._cluster.card
        self._launch(stream, kernel_seconds(kernel, self._share * int(blocks), int(messages), card), "kernels")

    # --- messages

    def _on_nccl(self, call: Call) -> None:
        """Run a group after the communicator's previous one. So each group that crosses the link pays its latency."""
        (stream, name, communicator, *_), cluster = call.fields, self._cluster
        traffic = nccl_traffic(call, self._recording, cluster.gpus, cluster.hosts)
        rate = cluster.card.channel if name == SENDS and communicator in self._across_hosts else cluster.card.bus
        within_host, link = traffic.within_host / rate, traffic.link / cluster.link
        self.busy.update(within_host=within_host, link=link)
        self._use_cpu(rates.NCCL_CALL)
        start = max(self._cpu, self._clocks[stream], self._clocks[communicator])
        end = start + max(rates.BUS_LATENCY + within_host, cluster.latency + link if link else 0.0)
        self._clocks[stream] = self._clocks[communicator] = self._nccl_ends[stream] = end

    def _on_gloo_send(self, call: Call) -> None:
        self._unsent.append(call)

    def _send_over_gloo(self, call: Call, ready: float) -> None:
        """Send a bucket after the bytes of the last one. The latency and the copies over PCIe are pipelined."""
        (exchange, bucket, *_, phases), cluster = call.fields, self._cluster
        traffic = gloo_traffic(call, self._recording, cluster.gpus)
        own_bytes = traffic.within_host + traffic.link / (cluster.gpus if self._recording.is_divided else 1)
        self.busy.update(within_host=traffic.within_host / rates.GLOO, link=traffic.link / cluster.link)
        self._gloo = max(self._gloo, ready) + max(traffic.link / cluster.link, own_bytes / rates.GLOO)
        self._arrivals[exchange, bucket] = self._gloo + int(phases) * cluster.latency

    def _on_gloo_wait(self, call: Call) -> None:
        for exchange, bucket in list(self._arrivals):
            if call.fields[0] in (exchange, ALL) and call.fields[1] in (bucket, ALL):
                self._cpu = max(self._cpu, self._arrivals.pop((exchange, bucket)))

    # --- events and waits

    def _on_record(self, call: Call) -> None:
        stream, event = call.fields
        self._clocks[event], self._nccl_ends[event] = max(self._cpu, self._clocks[stream]), self._nccl_ends[stream]
        while self._unsent:
            self._send_over_gloo(self._unsent.pop(0), self._clocks[event])

    def _on_wait(self, call: Call) -> None:
        stream, event = call.fields
        self._clocks[stream] = max(self._clocks[stream], self._clocks[event])
        self._nccl_ends[stream] = max(self._nccl_ends[stream], self._nccl_ends[event])
        if self._is_blocked and call.thread != EXCHANGE_THREAD and self._nccl_ends[event] > self._cpu:
            self._cpu = self._nccl_ends[event] + rates.POLL

    def _on_sync(self, call: Call) -> None:
        (awaited,) = call.fields
        self._cpu = max(self._cpu, *(self._clocks.values() if awaited == "device" else [self._clocks[awaited]]))

    def _on_blocks(self, _call: Call) -> None:
        self._is_blocked = True

    def _on_goes_on(self, _call: Call) -> None:
        self._is_blocked = False

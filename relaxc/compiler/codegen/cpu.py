"""The CPU target: kernels as one C++ source, written by codegen/kernels.cpp.j2.

Plain loops work on one block at a time, and g++ vectorizes them. Scratch memory of a block fits the first-level cache.
The code for a whole block has the block's length compiled in. The same code with a variable length handles the last,
shorter block of a segment, and kernels whose block is a whole segment.
"""

from collections.abc import Iterator, Sequence

from relaxc.compiler.codegen.kernel_ir import BLOCKWISE, BlockKernel, Costs, Loop, Section, Store, Value, choose_scratch
from relaxc.compiler.codegen.templates import Array, Item, KernelView, SectionView, called_kernels, sections, template

FREE = ("operand", "total", "constant", "near")
AS_BITS = ("bf16", "f8")
"""The kinds of arrays whose elements are converted one by one."""
EXPENSIVE = {"divide": 5, "over": 5, "sqrt": 5, "dither": 20, "exp": 50, "log": 50, "log2": 50, "power": 50}
COSTS = Costs({**dict.fromkeys(FREE, 0), **EXPENSIVE}, limit=2)
"""A load and up to two operations cost less than a store and a load in each later stage."""

STACK_BYTES = 1 << 16
"""Scratch up to this size is on the stack of the thread that runs the kernel."""
NARROW_BLOCKS = range(64)
"""Block sizes whose bytes don't fill a vector of 512 bits. Loops with bytes would take narrower vectors than the other
loops, and a load that spans two recent stores stalls."""
PREFETCHING_BLOCKS = range(128, 4097)
"""Block sizes for which kernels prefetch later blocks (relaxrt/cpu/prefetch.h)."""
MIN_PREFETCH_DISTANCE = 1024
"""How far ahead a kernel prefetches, in elements; at least a block. It makes encoding with 8bit minmax 8 % faster, with
4bit absmax 12 %, and adding four messages and encoding the sum 9 %."""


def emit_kernels(kernels: Sequence[BlockKernel]) -> str:
    """Return one C++ source with an extern "C" relaxrt_kernel for each kernel. It includes only relaxrt/."""
    called = [_KernelView(kernel, is_called=True) for kernel in called_kernels(kernels)]
    return template("kernels.cpp.j2").render(called_kernels=called, kernels=[_KernelView(k) for k in kernels])


def scratch(section: Section) -> frozenset[int]:
    """Return the values that are kept in scratch. These include a gradient times its scales, since a loop that reads
    scales goes row by row, which would change the order of a sum."""
    values = section.values
    scaled = [n for n, v in enumerate(values) if v.op == "mul" and values[v.arguments[1]].op == "column_scale"]
    return choose_scratch(section, COSTS, kept=scaled)


def uses_wide_vectors(operations: Sequence[str]) -> bool:
    """Whether a kernel is compiled for the widest vectors of the processor. All work gains from them but ordered sums.

    Times for 16 MB, with and without them: 5.1 and 8.7 ms to encode with modulo 8bit, which dithers and sums; 2.9 and
    2.5 ms for its decode check, which only sums; 1.5 and 2.1 ms for the mean of two exact messages.
    """
    return "reduce_sum" not in operations or "dither" in operations


class _SectionView(SectionView):
    total = "total[i]"

    def __init__(self, section: Section, arrays: list[Array], items: list[Item]) -> None:
        self._in_place = _read_in_place(section, arrays)
        super().__init__(section, scratch(section) - self._in_place.keys(), items)
        encoded = _encoded_from(section, arrays, items)
        decoded = _decoded_into(section, arrays, items)
        self.encoded_from = {store.number: array for store, array in encoded.items()}
        """Fields of f16 that are converted as a whole from an operand, without scratch."""
        self.decoded_into = {int(section.values[s.value].detail or 0): array for s, array in decoded.items()}
        """Fields of f16 or `fitted` that are decoded as a whole into an operand."""
        self._converted_stores = {*encoded, *decoded}
        self._prefetched: list[Array] = []

    def block_array(self, number: int) -> str:
        """The array that holds a value for all elements of the block."""
        return self._in_place[number].name if number in self._in_place else f"{self.names[number]}_scratch"

    def prefetch(self, arrays: list[Array]) -> None:
        """Let the last of several loops prefetch the operands that it reads. The earlier loops work on scratch, which
        stops the processor's own prefetcher.

        Kernels that store operands don't prefetch, because it slows them down: encoding with a residual and decoding by
        14 %.
        """
        loaded = {int(v.detail or 0) for v in self.values if v.op == "operand" and v.per_element}
        if not any(s.target == "operand" for s in self.section.stores):
            self._prefetched = [arrays[n] for n in sorted(loaded)]

    def loops(self, stage: int) -> Iterator[tuple[Loop, list[Array]]]:
        """The loops of a stage, each with the operands that it prefetches."""
        for loop in self.nest.loops(stage, self._converted_stores):
            yield loop, self._prefetched if loop.last else []


def _read_in_place(section: Section, arrays: list[Array]) -> dict[int, Array]:
    """Operands that an operation on the whole block reads directly, because they have the arithmetic type and the
    kernel doesn't store them."""
    arguments = {a for v in section.values if v.op in BLOCKWISE for a in v.arguments}
    operands = {n: arrays[int(section.values[n].detail or 0)] for n in arguments if section.values[n].op == "operand"}
    return {n: array for n, array in operands.items() if array.kind in ("f32", "f64") and not array.stored}


def _encoded_from(section: Section, arrays: list[Array], items: list[Item]) -> dict[Store, Array]:
    """Stores of an unchanged operand to a field of f16."""
    operands = {}
    for store in section.stores:
        value = section.values[store.value]
        if store.target == "field" and items[store.number].is_f16_array and value.op == "operand":
            operands[store] = arrays[int(value.detail or 0)]
    return {store: array for store, array in operands.items() if _is_convertible(array) and not array.stored}


def _decoded_into(section: Section, arrays: list[Array], items: list[Item]) -> dict[Store, Array]:
    """Stores of an unchanged field of f16 or `fitted` to an operand that isn't read; at most one for each field."""
    references = {int(v.detail or 0) for v in section.values if v.op == "near"}
    stores: dict[int, Store] = {}
    for store in section.stores:
        value = section.values[store.value]
        item = items[int(value.detail or 0)] if value.op == "field" else None
        if store.target == "operand" and item is not None and (item.is_f16_array or item.kind == "fitted"):
            array = arrays[store.number]
            if _is_convertible(array) and not array.loaded and store.number not in references:
                stores.setdefault(store.value, store)
    return {store: arrays[store.number] for store in stores.values()}


def _is_convertible(array: Array) -> bool:
    return array.kind not in AS_BITS and not array.is_scalar


class _KernelView(KernelView):
    """Fields of bytes and floats are read and written in the message itself. Fields of less than 8 bits, of f16, of
    `top` and of `fitted` go through scratch, and are packed, unpacked or converted for the whole block. So are operands
    of f16."""

    line_scales = frozendict({"row_scale": "row_scale", "column_scale": "column_scales[i - part]"})
    near = "near[i]"
    converts_f16_arrays = True

    def __init__(self, kernel: BlockKernel, is_called: bool = False) -> None:
        super().__init__(kernel, is_called)
        self.prefetch_distance = max(self.block or 0, MIN_PREFETCH_DISTANCE)
        self.prefetches = self.block in PREFETCHING_BLOCKS
        views = [_SectionView(s, self.arrays, self.items) for s in sections(kernel)]
        if self.prefetches:
            for section in views:
                section.prefetch(self.arrays)
        self.main = views[-1]
        self.gather = views[0] if kernel.gather else None
        if self.gather is not None:  # saves a loop that sets the total
            self.gather.total = f"(m == 0 ? {self.first_total} : total[i])"
        self.wide = uses_wide_vectors([v.op for v in self.values])
        self.narrow = self.block in NARROW_BLOCKS
        self._array_numbers: dict[str, int] = {}
        self.scratch_count = self._max_scratch_count(kernel)
        self.on_stack = self.block is not None and self.scratch_count * self.block * self.real_bytes <= STACK_BYTES

    def _max_scratch_count(self, kernel: BlockKernel) -> int:
        """An upper bound for the number of scratch arrays."""
        count = sum(len(s.scratch) for s in (self.main, self.gather) if s)
        if any(v.op in BLOCKWISE for v in self.values):
            count += 1
        if kernel.gather is not None:
            count += 1
        return count + 2 * len(self.items) + sum(map(self.is_converted, self.arrays))

    @property
    def upcoming(self) -> str:
        """The address of the next block of the first tensor that the kernel reads, for prefetching."""
        tensors = (array.name for array in self.arrays if array.loaded and not array.is_scalar)
        return f"{next(tensors, 'out0')} + n"

    def is_in_message(self, item: Item) -> bool:
        """Whether the elements of a field are read and written in the message itself."""
        return item.field.per_element and not (item.packed or item.kind == "f16" or item.is_blockwise)

    def is_converted(self, array: Array) -> bool:
        """Whether the kernel works on a copy of the operand in the arithmetic type."""
        return array.kind == "f16"

    def scratch_array(self, type: str, name: str) -> str:
        """The declaration of an array with an element for each element of the block. Arrays of one name, in sections
        that run one after the other, share memory."""
        if self.on_stack:
            return f"alignas(64) {type} {name}[{self.block}];"
        number = self._array_numbers.setdefault(name, len(self._array_numbers))
        return f"{type}* const {name} = relaxrt::array<{type}, {self.real}>(buffer, {number}, n);"

    def element_in(self, item: Item) -> str:
        return f"{self.name(item, 'in')}[i]"

    def scalar_in(self, item: Item) -> str:
        return self.name(item, "in") + ("" if item.bits else "[0]")

    def array_name(self, array: Array) -> str:
        return f"{array.name}_wide" if self.is_converted(array) else array.name

    def element(self, array: Array) -> str:
        return self.array_name(array) + ("[0]" if array.is_scalar else "[i]")

    def store(self, store: Store, value: str) -> str:
        array = self.arrays[store.number]
        converted = f"relaxrt::{array.kind}_bits({value})" if array.kind in AS_BITS else value
        return f"{self.element(array)} = {converted}"

    def load(self, value: Value) -> str:
        array = self.arrays[int(value.detail or 0)]
        return f"relaxrt::{array.kind}_value({self.element(array)})" if array.kind in AS_BITS else self.element(array)

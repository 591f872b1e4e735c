"""The sizes of buckets and pieces that the manifest of each plan gets."""

MEBIBYTE = 1 << 20
FIRST_BUCKET = MEBIBYTE
BUCKET = 25 * MEBIBYTE
"""Bucket sizes in bytes of gradient, as in DDP."""
COMPRESSED_BUCKET = 4 * MEBIBYTE
"""The least size of buckets that are sent through a codec. They are exchanged in a pipeline, so that encoding, sending
and decoding overlap."""
PIECE = COMPRESSED_BUCKET * 3 // 2
"""A larger bucket is divided into pieces, which need less memory. Most buckets exceed their limit by less than half,
but a bucket holds whole parameters, and an embedding may be a third of a model."""

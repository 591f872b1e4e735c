"""Specs that together use each function of matrices, and each way to exchange a factor."""

LOWRANK = "relax gradients { compress = lowrank(2) }"
QUANTIZED = """
relax gradients for ndim < 2 { compress = 8bit }
relax with powersgd { r = 25%, compress = fitted(4) }
"""
"""The gradient exchange and a program both send during the backward pass."""

MATRIX_SPECS = {
    "lowrank": LOWRANK,
    "quantized": QUANTIZED,
    "in place": """
algorithm a { state q = orthonormal(random(columns, 3))  state error = 0
  grad += error
  let p = orthonormal(mean(grad @ q, compress = 4bit, feedback = both))
  let own_right = grad.T @ p
  let right = mean(own_right, compress = topk(50%), route = gather)
  error = grad - p @ own_right.T
  grad = p @ right.T
  q = unit_columns(right)
  step }
relax with a
""",
    "own update": """
algorithm a(r = 100%) { state q = random(columns, r) / sqrt(columns + 1)  state moment = 0
  moment += grad
  let p = orthonormal(mean(moment @ q))
  let right = mean(moment.T @ p)
  moment -= (p @ right.T) / 16
  q = unit_columns(right)
  weight -= lr * sqrt(rows / (columns + 1)) * (p @ q.T) }
relax with a
""",
    "delayed": """
algorithm a { state q = singular(weight.T, 2)  state anchor = weight
  step
  every 2 {
    let basis = q
    let change = round8(weight - anchor)
    let left = mean(change @ basis, compress = 8bit)
    after 3 {
      anchor += left @ basis.T
      weight = anchor + (weight - anchor) / 2
      q = orthonormal(change.T @ left)
    } } }
relax with a
""",
    "gossip": """
algorithm a { state sums = ones(1, rows) @ weight
  step
  let sketch = random(columns, 40%)
  let code = encode(weight @ sketch, 8bit)
  let pull = mix(code, ring) - decode(code)
  sums = mix(sums, ring, compress = modulo(8bit, unit = auto, block = 8))
  weight += (pull / (1 + norm(pull))) @ sketch.T / 8 + ones(rows, 1) @ sums / 1024 }
relax with a
""",
    "old values": """
algorithm a { state turned = 0
  let due = grad + weight / 8
  let update = newton_schulz(due)
  step
  let left = singular(weight @ ones(columns, 1), 2)
  turned = due.T
  weight -= (update + left @ (left.T @ due) + turned.T) / 64 }
relax with a
""",
}

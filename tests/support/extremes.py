"""A spec with each form of `min` and `max`: of a tensor, and over the workers of a tensor, a number and a message."""

EXTREMES = """
algorithm extremes() {
  state lowest = 0
  let scale = max(max(abs(grad)), over = workers) / 7
  grad = mean(round(grad / max(scale, 1e-8)), compress = bf16) * scale + rank / 8
  step
  every 2 {
    let spread = max(weight, over = workers) - min(weight, over = workers)
    weight -= spread / 8
    let least = min(encode(weight, fp16), over = workers)
    after 1 { lowest = least + min(weight) }
  }
  weight += lowest / (64 + min(rank + t, over = workers))
}
relax with extremes
"""

"""Workers of different speeds: a loop in which slow workers skip iterations, and weights for unequal batches."""

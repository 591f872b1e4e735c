"""The user's model and optimizers, as the runtime reads them."""

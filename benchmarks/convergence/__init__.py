"""How many more steps than DDP does a spec need? RESULTS.md has the method and the commands."""

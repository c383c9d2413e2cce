"""Commands that don't run a flow, one module each."""

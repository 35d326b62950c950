"""An engine replica, which generates videos with one base model, a cache of adapters and a continuous batch."""

"""The engine replica: a process that holds one base model and a cache of adapters, and generates videos in batches."""

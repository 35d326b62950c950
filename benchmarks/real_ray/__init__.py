"""The parts of `bench_real_ray.py`: a cluster with logical GPUs on this machine, and models that only sleep."""

"""The steps from a request to a signed video, which the endpoint, the batch job and `api.generate` share.

`maker.VideoMaker` runs the steps in order for one video at a time. The endpoint's replica runs the same steps in
several threads, so that videos overlap. `checker.RequestChecker` checks requests without loading a model.
"""

"""The endpoint, which serves all published adapters of a run behind one HTTP API, on Ray Serve.

`app` deploys it. `api` queues requests in the database (`records`), and `dispatcher` has a `replica` generate them.
`enrolment` adds people, and `deletion` deletes people, photos and videos.
"""

"""The steps of the method that handle one person and need no model, such as selecting pairs and publishing.

`short_tasks.py` runs on workers, as Ray tasks. The other modules run on the driver.
"""

"""The routes with which reviewers see a version's test clips, and approve or reject it."""

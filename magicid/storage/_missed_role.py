"""Recovers from a failed lookup of the credentials of the machine's cloud role (an IAM role or a service account).

s3fs and gcsfs ask for the role once, with a short time limit, and otherwise stay without credentials for good.
"""

from __future__ import annotations

import fsspec


def is_cause_of(error: Exception) -> bool:
    """Return whether a request failed because its S3 or GCS client has no credentials at all."""
    return type(error).__name__ == "NoCredentialsError" or "Anonymous caller" in str(error)


def look_up_again(fs: fsspec.AbstractFileSystem) -> bool:
    """Make a file system look for credentials again. Return False if it cannot, or was told to be anonymous."""
    if "s3" in fs.protocol:
        fs.connect(refresh=True)
    elif "gs" in fs.protocol and fs.credentials.token is None:
        fs.credentials.connect()
    else:
        return False
    return True

"""Classifies storage errors: whether a retry can help, and what the user should do.

Local disks, S3 and GCS raise dozens of exception types, from packages that may not be installed. This module therefore
recognises them by the server's error code, by `errno` and by class name. The codes are from the Amazon S3 API reference
("Error responses") and from Google Cloud Storage ("HTTP status and error codes for JSON").
"""

from __future__ import annotations

import errno

from magicid.storage._error_codes import ARCHIVED, FREE_SPACE, is_archived, response_code
from magicid.storage._error_codes import code as code
from magicid.utils._causes import causes
from magicid.utils._tls import certificate_advice

_TRANSIENT_STATUS = frozenset({408, 429, 500, 502, 503, 504})
_TRANSIENT_CODES = frozenset(
    {
        "SlowDown",
        "Throttling",
        "ThrottlingException",
        "RequestLimitExceeded",
        "InternalError",
        "ServiceUnavailable",
        "RequestTimeout",
        "ConditionalRequestConflict",  # another conditional write of the same key was in progress
        "OperationAborted",
    }
)
# Classes of botocore, aiohttp, requests, google-auth and fsspec that do not derive from Python's ConnectionError.
_TRANSIENT_TYPES = frozenset(
    {
        "ConnectionError",
        "HTTPClientError",
        "IncompleteReadError",
        "ResponseStreamingError",
        "ClientConnectionError",
        "ClientPayloadError",
        "ChunkedEncodingError",
        "ProxyError",
        "Timeout",
        "TransportError",
        "ChecksumError",
    }
)
_PERMANENT_TYPES = frozenset({"SSLError", "ClientSSLError", "InvalidProxyConfigurationError"})


_RENEW = "renew the credentials (for S3 e.g. `aws sso login`, for GCS `gcloud auth application-default login`)"
_LOG_IN = (
    "give credentials: for S3 a profile, a role or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, for GCS a service "
    "account in GOOGLE_APPLICATION_CREDENTIALS; on every node"
)
_ALLOW = "let these credentials list, read, write and delete there, or use others"
_ACTIONS: dict[str, tuple[str, ...]] = {
    f"{_RENEW}, then run the same command again": (
        "ExpiredToken",
        "ExpiredTokenException",
        "RequestExpired",
        "TokenRefreshRequired",
        "InvalidToken",
        "RefreshError",
        "UnauthorizedSSOTokenError",
        "SSOTokenLoadError",
        "TokenRetrievalError",
    ),
    _LOG_IN: (
        "NoCredentialsError",
        "PartialCredentialsError",
        "CredentialRetrievalError",
        "ProfileNotFound",
        "DefaultCredentialsError",
    ),
    "correct the access key and its secret": ("InvalidAccessKeyId", "SignatureDoesNotMatch"),
    "set this machine's clock": ("RequestTimeTooSkewed",),
    _ALLOW: ("AccessDenied", "AllAccessDisabled", "AccountProblem", "InvalidSecurity"),
    "restore it from its archive storage class, then run the same command again": (ARCHIVED,),
    "make the bucket, or correct its name": ("NoSuchBucket", "InvalidBucketName"),
    FREE_SPACE: ("QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded", "ServiceQuotaExceeded"),
}
_ACTION_OF = {name: action for action, names in _ACTIONS.items() for name in names}
_ACTION_OF_ERRNO = {
    errno.ENOSPC: FREE_SPACE,
    errno.EDQUOT: FREE_SPACE,
    errno.EROFS: "it is mounted read-only: choose another location",
    errno.EACCES: "check who owns it and its permissions, or choose another location",
}
_WAIT = "several attempts failed: check whether the storage is up, then run the same command again"


class NoSuchBucket(FileNotFoundError):
    """Raised when a write fails with a plain 404 response, which means that the bucket does not exist."""


def _types(error: BaseException) -> set[str]:
    return {cls.__name__ for cls in type(error).__mro__}


def transient(error: BaseException) -> bool:
    """Return whether a retry may succeed: after throttling, a 5xx response, a broken connection or a timeout."""
    for cause in causes(error):
        types = _types(cause)
        if types & _PERMANENT_TYPES:
            return False
        if isinstance(cause, ConnectionError | TimeoutError) or types & _TRANSIENT_TYPES:
            return True
        if isinstance(cause, OSError) and cause.errno == errno.ESTALE:  # NFS; the next lookup gets a new handle
            return True
        name, status = response_code(cause)
        if name in _TRANSIENT_CODES or status in _TRANSIENT_STATUS:
            return True
    return False


def outage(error: BaseException) -> bool:
    """Return whether an error affects the entire storage rather than one file.

    This is the case if the storage is full, denies access or is unavailable.
    """
    return not is_archived(error) and next_action(error, "") != ""


def next_action(error: BaseException, otherwise: str) -> str:
    """Return advice for a storage error, or `otherwise` if the error is not recognised."""
    if advice := certificate_advice(error):
        return advice
    for cause in causes(error):
        name, status = response_code(cause)
        for key in (name, *(cls.__name__ for cls in type(cause).__mro__)):
            if key in _ACTION_OF:
                return _ACTION_OF[key]
        text = str(cause)
        if "quota" in text.lower() and status != 429:
            return FREE_SPACE
        if "Anonymous caller" in text:  # GCS's response to a request without credentials
            return _LOG_IN
        if text.startswith("Forbidden:"):  # gcsfs keeps nothing else of a 403
            return _ALLOW
        if isinstance(cause, OSError) and cause.errno in _ACTION_OF_ERRNO:
            return _ACTION_OF_ERRNO[cause.errno]
        if status == 401:
            return _ACTION_OF["ExpiredToken"]
        if name in ("400", "403"):  # the response to a HEAD request has no body with a reason
            return f"check whether the credentials are still valid, and {_ALLOW}"
    return _WAIT if transient(error) else otherwise
